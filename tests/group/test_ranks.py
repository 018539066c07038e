"""A site with several ranks is one member."""

from __future__ import annotations

import signal

import pytest

from tests.end_to_end.process import free_port
from tests.modules.jobs import run_job

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


def test_sites_with_fsdp2_ddp_and_one_process_train_wait_and_fail_as_three_members(tmp_path):
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    codes, outputs = run_job("tests.group.ranked_job", 5, tmp_path, *hosts)
    assert codes == [0, 0, 0, -signal.SIGKILL, 0], "\n".join(outputs)
    assert [output.count("pass the weights 1, 2,") for output in outputs] == [0, 0, 1, 0, 0]
