# A bare pod that records its life on the host. It exits with 0 at SIGTERM, which must not count as its completion.
apiVersion: v1
kind: Pod
metadata: {name: witness}
spec:
  restartPolicy: OnFailure
  terminationGracePeriodSeconds: 60
  containers:
    - name: main
      image: skiff.local/busybox:1.35
      command: [sh, -c, "trap 'echo SIGTERM >>/host/log; exit 0' TERM; echo started >>/host/log; sleep 99999 & wait"]
      lifecycle:
        preStop:
          exec:
            command:
              - sh
              - -c
              - >-
                until nslookup kubernetes.default.svc.cluster.local; do sleep 1; done;
                test -s /var/run/secrets/kubernetes.io/serviceaccount/token && echo preStop >>/host/log
      volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /srv/witness, type: DirectoryOrCreate}}]
---
# It ignores SIGTERM.
apiVersion: v1
kind: Pod
metadata: {name: stubborn}
spec:
  terminationGracePeriodSeconds: 2
  containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sleep, "88888"]}]
