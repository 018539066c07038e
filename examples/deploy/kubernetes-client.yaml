# A site that only dials out: it has no Service, and admits no connections. README.md has the commands.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: p2pfl-north
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 5Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: p2pfl-north
spec:
  backoffLimit: 100
  podReplacementPolicy: Failed # never two pods with one identity
  podFailurePolicy:
    rules:
      - action: FailJob # a mistake in the options or files, or a run that has finished
        onExitCodes: {operator: In, values: [2]}
  template:
    metadata:
      labels: {app: p2pfl-north}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # keeps the identity private at a restart
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: p2pfl
          imagePullPolicy: IfNotPresent
          # A course's node ends with 0 at SIGTERM, but an evicted pod must not complete the Job.
          command: [sh, -c, 'trap ''kill $!; wait; exit 75'' TERM; "$@" & wait $!', sh, p2pfl, node]
          args:
            - --log=json
            - --metrics-listen=0.0.0.0:9400
            - --course=/etc/p2pfl/course.toml
            - --peers=p2pfl-hub:7700
            - --name=north
            - --network-key=/keys/network.key
            - /etc/p2pfl/train.py # leave it out for a course
          resources:
            requests: {cpu: "1", memory: 1Gi}
          livenessProbe:
            httpGet: {path: /healthz, port: 9400}
            timeoutSeconds: 5
            failureThreshold: 30
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/p2pfl}
            - {name: tmp, mountPath: /tmp}
            - {name: key, mountPath: /keys}
            - {name: course, mountPath: /etc/p2pfl}
      volumes:
        - {name: state, persistentVolumeClaim: {claimName: p2pfl-north}}
        - {name: tmp, emptyDir: {}}
        - {name: key, secret: {secretName: p2pfl-key, defaultMode: 0440}}
        - {name: course, configMap: {name: p2pfl-course}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: p2pfl-north
spec:
  podSelector:
    matchLabels: {app: p2pfl-north}
  policyTypes: [Ingress]
  ingress: []
