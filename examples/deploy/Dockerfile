# A node in a container. Built from the root of the repository:
#   docker build -f examples/deploy/Dockerfile -t p2pfl .
# PyPI's torch brings 4 GB for GPUs. Where there is none, name an index that has its CPU build, too:
#   docker build --build-arg PIP_EXTRA_INDEX_URL=ADDRESS -f examples/deploy/Dockerfile -t p2pfl .
# Append a script and its options to the image's command, or those of a course:
#   docker run -v "$PWD":/srv:ro -v north:/var/lib/p2pfl -p 7700:7700 p2pfl /srv/train.py --peers ADDRESS ...
FROM python:3.15-slim AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY p2pfl p2pfl
COPY examples examples
COPY topologies topologies
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheels .

FROM python:3.15-slim
ARG PIP_EXTRA_INDEX_URL
COPY constraints.txt /tmp/constraints.txt
COPY --from=build /wheels /wheels
RUN pip install --no-cache-dir -c /tmp/constraints.txt /wheels/*.whl \
    && useradd --uid 10001 --create-home p2pfl \
    && install -d -o p2pfl -g p2pfl -m 700 /var/lib/p2pfl /keys
# The numeric id lets a cluster see that this is not root.
USER 10001
# Identity, what the node keeps, its runs, and the privacy ledgers.
ENV XDG_DATA_HOME=/var/lib/p2pfl/.local/share
# What a script prints reaches the log at once.
ENV PYTHONUNBUFFERED=1
WORKDIR /var/lib/p2pfl
VOLUME /var/lib/p2pfl
EXPOSE 7700 9400
STOPSIGNAL SIGTERM
# Over http.client, because urllib would ask a proxy that the environment names.
HEALTHCHECK --interval=30s --timeout=5s --start-period=60s --retries=3 \
    CMD ["python", "-c", "import http.client, sys; c = http.client.HTTPConnection('127.0.0.1', 9400, timeout=3); c.request('GET', '/healthz'); sys.exit(c.getresponse().status != 200)"]
ENTRYPOINT ["p2pfl", "node", "--log", "json", "--metrics-listen", "0.0.0.0:9400"]
CMD ["--help"]
