# A pod that is larger than any node, and one taint.
objects:
- &pod
  apiVersion: v1
  kind: Pod
  metadata: {name: big, namespace: default, uid: p}
  spec: {schedulerName: default-scheduler, containers: [{name: c, image: x, resources: {requests: {memory: 16Gi}}}]}
  status: {phase: Pending}
- apiVersion: v1
  kind: Node
  metadata: {name: a}
  spec: {}
  status: {allocatable: {cpu: "4", memory: 8Gi, pods: "10"}}
- apiVersion: v1
  kind: Node
  metadata: {name: b}
  spec: {}
  status: {allocatable: {cpu: "4", memory: 4Gi, pods: "10"}}
- apiVersion: v1
  kind: Node
  metadata: {name: c}
  spec: {taints: [{key: dedicated, value: gpu, effect: NoSchedule}]}
  status: {allocatable: {cpu: "4", memory: 64Gi, pods: "10"}}
says: |
  Pod default/big is not scheduled.
    0/3 nodes are available
      Node a, Node b: insufficient memory: 16Gi requested, 8Gi free
      -> Lower the requests, or add a larger node.
      Node c: has the untolerated taint dedicated=gpu:NoSchedule
      -> If the pod is meant to run there, give it a toleration. Removing the taint opens the node to all pods.
---
# ResourceClaims that do not exist.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: train, namespace: default, uid: p}
  spec: {containers: [{name: c}], resourceClaims: [{name: a, resourceClaimName: shared}, {name: b, resourceClaimTemplateName: gpu}]}
  status: {phase: Pending}
says: |
  Pod default/train is not scheduled.
    its ResourceClaim shared does not exist
    -> Create it in the pod's namespace.
    no ResourceClaim has been created from the template gpu
    -> Check that the template exists: kubectl get resourceclaimtemplate gpu -n default
---
# The only device is allocated in another namespace.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: train, namespace: default, uid: p}
  spec: {containers: [{name: c}], resourceClaims: [{name: a, resourceClaimName: mine}]}
  status: {phase: Pending}
- {apiVersion: v1, kind: Node, metadata: {name: a}, status: {allocatable: {cpu: "4", memory: 8Gi, pods: "10"}}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu}, spec: {}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  metadata: {name: a}
  spec: {driver: d, nodeName: a, pool: {name: a, generation: 1, resourceSliceCount: 1}, devices: [{name: gpu-0}]}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  metadata: {name: mine, namespace: default}
  spec: {devices: {requests: [{name: card, exactly: {deviceClassName: gpu}}]}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  metadata: {name: theirs, namespace: other}
  status: {allocation: {devices: {results: [{request: card, driver: d, pool: a, device: gpu-0}]}}}
says: |
  Pod default/train is not scheduled.
    0/1 nodes are available
      Node a: “too few free devices match request card of ResourceClaim default/mine”
      -> Compare the requests with what drivers publish in ResourceSlices, or free devices.
---
# The pool lacks one of its slices.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: train, namespace: default, uid: p}
  spec: {containers: [{name: c}], resourceClaims: [{name: a, resourceClaimName: mine}]}
  status: {phase: Pending}
- {apiVersion: v1, kind: Node, metadata: {name: a}, status: {allocatable: {cpu: "4", memory: 8Gi, pods: "10"}}}
- {apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu}, spec: {}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  metadata: {name: a}
  spec: {driver: d, nodeName: a, pool: {name: a, generation: 1, resourceSliceCount: 2}, devices: [{name: gpu-0}]}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  metadata: {name: mine, namespace: default}
  spec: {devices: {requests: [{name: card, exactly: {deviceClassName: gpu}}]}}
says: |
  Pod default/train is not scheduled.
    0/1 nodes are available
      Node a: “too few free devices match request card of ResourceClaim default/mine; pool d/a is not used until its ResourceSlices match its resourceSliceCount”
      -> Compare the requests with what drivers publish in ResourceSlices, or free devices.
---
# Other pods use the capacity, and a node is cordoned.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: new, namespace: default, uid: p}
  spec: {containers: [{name: c, resources: {requests: {cpu: "2"}}}]}
  status: {phase: Pending}
- apiVersion: v1
  kind: Pod
  metadata: {name: there, namespace: default, uid: q}
  spec: {nodeName: a, containers: [{name: c, resources: {requests: {cpu: "3"}}}]}
  status: {phase: Running}
- {apiVersion: v1, kind: Node, metadata: {name: a}, status: {allocatable: {cpu: "4", memory: 8Gi, pods: "10"}}}
- {apiVersion: v1, kind: Node, metadata: {name: b}, spec: {unschedulable: true}, status: {allocatable: {cpu: "4", memory: 8Gi, pods: "10"}}}
says: |
  Pod default/new is not scheduled.
    0/2 nodes are available
      Node a: insufficient cpu: 2000m requested, 1000m free
      -> Lower the requests, scale down what is not needed, or add a node.
      Node b: is cordoned
      -> Unless it is under maintenance: kubectl uncordon b
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: gated, namespace: default}
  spec: {schedulingGates: [{name: example.com/wait}], containers: [{name: c}]}
  status: {phase: Pending}
says: |
  Pod default/gated is not scheduled.
    it has scheduling gates: example.com/wait
    -> The controller that added them must remove them from spec.schedulingGates.
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: other, namespace: default}
  spec: {schedulerName: mine, containers: [{name: c}]}
  status: {phase: Pending}
says: |
  Pod default/other is not scheduled.
    its scheduler mine has not processed it
    -> Check that this scheduler is running, or remove schedulerName.
---
# A Deployment whose image has a typo: the pods of its ReplicaSet are reported together.
objects:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: default, uid: d, generation: 1}
  spec: {replicas: 2}
  status: {observedGeneration: 1, updatedReplicas: 2}
- {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: web-1, uid: r, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: d}]}, spec: {selector: {}}}
- &pulling
  apiVersion: v1
  kind: Pod
  metadata: {name: web-1-a, namespace: default, uid: a, ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-1, uid: r}]}
  spec: {nodeName: n1, containers: [{name: c, image: "ngnix:1"}]}
  status:
    phase: Pending
    containerStatuses:
    - {name: c, image: "ngnix:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ImagePullBackOff, message: "Back-off pulling image: not found"}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: web-1-b, namespace: default, uid: b, ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-1, uid: r}]}
  spec: {nodeName: n1, containers: [{name: c, image: "ngnix:1"}]}
  status:
    phase: Pending
    containerStatuses:
    - {name: c, image: "ngnix:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ImagePullBackOff, message: "Back-off pulling image: not found"}}}
says: |
  Deployment default/web has 0 of 2 pods available.
    Pod web-1-a, Pod web-1-b: does not start
      Container c: its image ngnix:1 is not available: “Back-off pulling image: not found”
      -> Check the image name and tag.
---
# A digest may contain 404 (and 401, and 403), which is not the registry's status code.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: layer, namespace: default}
  spec: {nodeName: n1, containers: [{name: c, image: "bad:1"}]}
  status:
    phase: Pending
    containerStatuses:
    - {name: c, image: "bad:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull, message: "unexpected commit digest sha256:4014031388693b55b0d045c4dc4404ba"}}}
says: |
  Pod default/layer does not start.
    Container c: its image bad:1 is not available: “unexpected commit digest sha256:4014031388693b55b0d045c4dc4404ba”
    -> The image in the registry is corrupt: build it and push it again.
---
objects:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: default, uid: d, generation: 1}
  spec: {replicas: 3}
  status:
    observedGeneration: 1
    conditions: [{type: ReplicaFailure, status: "True", message: 'pods "web-x" is forbidden: exceeded quota: small, requested: pods=1, used: pods=1, limited: pods=1'}]
says: |
  Deployment default/web has 0 of 3 pods available.
    its pods cannot be created
      a ResourceQuota of the namespace has too little left
        API error: “pods "web-x" is forbidden: exceeded quota: small, requested: pods=1, used: pods=1, limited: pods=1”
      -> Request less, delete what is not needed, or raise the ResourceQuota.
---
objects:
- {apiVersion: apps/v1, kind: Deployment, metadata: {name: web, namespace: default, generation: 1}, spec: {replicas: 1, paused: true}, status: {availableReplicas: 1, observedGeneration: 1}}
says: |
  Deployment default/web has 1 of 1 pods available.
    Note: its rollout is paused, so its pods do not get its latest template
    -> If that template is ready to be rolled out, resume it: kubectl rollout resume deployment/web -n default
---
objects:
- {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db, namespace: default, generation: 3}, spec: {replicas: 1}, status: {observedGeneration: 2}}
says: |
  StatefulSet default/db has 0 of 1 pods available.
    the controller manager has not observed its latest generation yet
    -> If this persists, check that the controller manager is running.
---
# Repeatedly OOM-killed.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: eater, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c, resources: {limits: {memory: 64Mi}}}]}
  status:
    phase: Running
    containerStatuses:
    - name: c
      image: x
      imageID: x
      ready: false
      restartCount: 4
      state: {waiting: {reason: CrashLoopBackOff, message: back-off}}
      lastState: {terminated: {exitCode: 137, reason: OOMKilled}}
says: |
  Pod default/eater is not running.
    Container c: it is in CrashLoopBackOff (restarts: 4)
      it was OOMKilled: it used more memory than its limit of 64Mi
      -> Raise resources.limits.memory, or reduce its memory use.
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: probed, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c}]}
  status:
    phase: Running
    containerStatuses: [{name: c, image: x, imageID: x, ready: false, started: true, restartCount: 0, state: {running: {}}}]
- apiVersion: v1
  kind: Event
  metadata: {name: e1, namespace: default}
  involvedObject: {uid: e}
  type: Warning
  reason: Unhealthy
  message: "Readiness probe failed: HTTP probe failed with statuscode: 500"
says: |
  Pod default/probed is running but not ready.
    Container c: it is running, but its readiness probe fails: “HTTP probe failed with statuscode: 500”
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: waiting, namespace: default, uid: e}
  spec: {nodeName: n1, initContainers: [{name: first, command: [nope]}], containers: [{name: c}]}
  status:
    phase: Pending
    initContainerStatuses:
    - {name: first, image: x, imageID: x, ready: false, restartCount: 1, state: {waiting: {reason: CrashLoopBackOff}}, lastState: {terminated: {exitCode: 127}}}
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: PodInitializing}}}]
says: |
  Pod default/waiting does not start.
    Init container first: it is in CrashLoopBackOff (restarts: 1)
      it exited with code 127: a command is missing from the image or not executable
      -> Read its output: kubectl logs waiting -c first -n default
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: mounting, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c}]}
  status:
    phase: Pending
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ContainerCreating}}}]
- {apiVersion: v1, kind: Event, metadata: {name: e1}, involvedObject: {uid: e}, type: Warning, reason: FailedMount, message: 'MountVolume.SetUp failed for volume "v" : secret "s" not found'}
says: |
  Pod default/mounting does not start.
    Container c: its setup fails: “FailedMount: MountVolume.SetUp failed for volume "v" : secret "s" not found”
    -> Create the volume's source, or mark it as optional.
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: disk, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c}]}
  status:
    phase: Pending
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ContainerCreating}}}]
- {apiVersion: v1, kind: Event, metadata: {name: e1}, involvedObject: {uid: e}, type: Warning, reason: FailedMount, message: driver name d not found in the list of registered CSI drivers}
says: |
  Pod default/disk does not start.
    Container c: its setup fails: “FailedMount: driver name d not found in the list of registered CSI drivers”
    -> Check that the driver's node plugin runs on this node.
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: moved, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
  status:
    phase: Pending
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ContainerCreating}}}]
- apiVersion: v1
  kind: Pod
  metadata: {name: old, namespace: default, uid: o}
  spec: {nodeName: n2, containers: [{name: c}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: default}, status: {phase: Bound}}
- {apiVersion: v1, kind: Node, metadata: {name: n2}, status: {conditions: [{type: Ready, status: Unknown}]}}
- {apiVersion: v1, kind: Event, metadata: {name: e1}, involvedObject: {uid: e}, type: Warning, reason: FailedAttachVolume, message: Multi-Attach error, lastTimestamp: "2026-01-01T00:00:00Z"}
- {apiVersion: v1, kind: Event, metadata: {name: e2}, involvedObject: {uid: e}, type: Warning, reason: FailedMount, message: waiting, lastTimestamp: "2026-01-01T00:01:00Z"}
says: |
  Pod default/moved does not start.
    Container c: its setup fails: “FailedAttachVolume: Multi-Attach error”
      its volume is still in use on node n2, which has stopped reporting
      -> Bring that node back. Or make sure that it is off, since two writers destroy the data, and give it the taint node.kubernetes.io/out-of-service:NoExecute.
---
objects:
- {apiVersion: v1, kind: Pod, metadata: {name: lost, namespace: default, uid: e}, spec: {nodeName: n1, containers: [{name: c}]}, status: {phase: Pending}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: Unknown, message: Kubelet stopped posting node status.}]}}
says: |
  Pod default/lost does not start.
    its node n1 is not ready
      its kubelet has stopped reporting: “Kubelet stopped posting node status.”
      -> Check that the machine is on, runs a kubelet and can reach the API server.
---
objects:
- {apiVersion: v1, kind: Pod, metadata: {name: gone, namespace: default}, spec: {nodeName: n1, containers: [{name: c}]}, status: {phase: Failed, reason: Evicted, message: "The node was low on resource: memory."}}
says: |
  Pod default/gone has failed.
    “Evicted: The node was low on resource: memory.”
    -> Its node was under resource pressure. Set requests that match its usage.
---
# Deleted, and a third party's finalizer remains.
objects:
- apiVersion: example.com/v1
  kind: Database
  metadata: {name: main, namespace: default, deletionTimestamp: "2026-01-01T00:00:00Z", finalizers: [example.com/backup]}
says: |
  Database default/main is being deleted.
    its deletionTimestamp is 2026-01-01T00:00:00Z
      it waits for its finalizer example.com/backup
        the controller that added it has not removed it yet; check that it is running
      -> If that controller is permanently gone, remove the finalizer. What it would clean up is then left behind: kubectl patch database.example.com/main -n default -p '[{"op":"test","path":"/metadata/finalizers/0","value":"example.com/backup"},{"op":"remove","path":"/metadata/finalizers/0"}]' --type=json
---
objects:
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default, deletionTimestamp: "2026-01-01T00:00:00Z", finalizers: [kubernetes.io/pvc-protection]}
- {apiVersion: v1, kind: Pod, metadata: {name: user, namespace: default}, spec: {containers: [{name: c}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}}
says: |
  PersistentVolumeClaim default/data is being deleted.
    its deletionTimestamp is 2026-01-01T00:00:00Z
      it waits for its finalizer kubernetes.io/pvc-protection
        Pod user: uses it
      -> Its data is lost once these pods are gone, unless its volume's reclaim policy is Retain. Set that or copy the data if it is needed, and then delete the pods.
---
objects:
- apiVersion: v1
  kind: Namespace
  metadata: {name: old, deletionTimestamp: "2026-01-01T00:00:00Z"}
  status:
    phase: Terminating
    conditions:
    - {type: NamespaceDeletionContentFailure, status: "False", message: fine}
    - {type: NamespaceContentRemaining, status: "True", message: "Some resources are remaining: pods. has 1 resource instances"}
says: |
  Namespace old is being deleted.
    Note: its deletionTimestamp is 2026-01-01T00:00:00Z
      “Some resources are remaining: pods. has 1 resource instances”
---
objects:
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: default}, spec: {storageClassName: fast}, status: {phase: Pending}}
says: |
  PersistentVolumeClaim default/data is not bound.
    its StorageClass fast does not exist
    -> Create it, or use another one. The cluster has: none.
---
objects:
- {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: default}, spec: {storageClassName: local-path}, status: {phase: Pending}}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local-path}, provisioner: x, volumeBindingMode: WaitForFirstConsumer}
says: |
  PersistentVolumeClaim default/data is not bound.
    Note: StorageClass local-path waits for the first consumer, and no pod uses the PVC
---
objects:
- {apiVersion: v1, kind: Service, metadata: {name: web, namespace: default}, spec: {selector: {app: web}}}
- {apiVersion: v1, kind: Pod, metadata: {name: p, namespace: default, labels: {app: wbe}}, spec: {containers: [{name: c}]}}
says: |
  Service default/web has 0 ready endpoints.
    no pod of the namespace has the labels app=web
      Pod p: has the labels app=wbe
    -> Make its selector match the labels of the pod template: kubectl patch service/web -n default -p '[{"op":"add","path":"/spec/selector","value":{"app":"wbe"}}]' --type=json
---
objects:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: front, namespace: default}
  spec: {ingressClassName: nginx, rules: [{http: {paths: [{backend: {service: {name: web}}}]}}]}
says: |
  Ingress default/front has no address.
    no controller of IngressClass nginx has assigned it an address
    -> Install an ingress controller, or check that it is running.
    Service web does not exist
    -> Create it, or correct the reference to it.
---
objects:
- {apiVersion: batch/v1, kind: Job, metadata: {name: once, namespace: default, uid: j}, spec: {template: {}}, status: {failed: 7, conditions: [{type: Failed, status: "True", message: Job has reached the specified backoff limit}]}}
says: |
  Job default/once has 0 succeeded and 7 failed pods.
    it has failed: “Job has reached the specified backoff limit”
---
objects:
- {apiVersion: batch/v1, kind: CronJob, metadata: {name: nightly, namespace: default, uid: j}, spec: {suspend: true}}
says: |
  CronJob default/nightly has not been scheduled yet.
    Note: it is suspended
    -> If it is meant to run, resume it. A run that it has missed may start at once: kubectl patch cronjob/nightly -n default -p '{"spec":{"suspend":false}}'
---
# Unknown kinds are explained by their conditions.
objects:
- {apiVersion: example.com/v1, kind: Database, metadata: {name: main, namespace: default}, status: {conditions: [{type: Ready, status: "False", reason: NoDisk, message: the disk is full}]}}
says: |
  Database default/main has a problem.
    its condition Ready is False: “NoDisk: the disk is full”
---
objects:
- {apiVersion: v1, kind: ConfigMap, metadata: {name: c, namespace: default}}
says: |
  ConfigMap default/c reports no problem.
---
# Its node has disk pressure, which is not the cause.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: own, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c}]}
  status:
    phase: Running
    containerStatuses:
    - {name: c, image: x, imageID: x, ready: false, restartCount: 2, state: {waiting: {reason: CrashLoopBackOff}}, lastState: {terminated: {exitCode: 127}}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: "True"}, {type: DiskPressure, status: "True"}]}}
says: |
  Pod default/own is not running.
    Container c: it is in CrashLoopBackOff (restarts: 2)
      it exited with code 127: a command is missing from the image or not executable
      -> Read its output: kubectl logs own -c c -n default
---
# Nor does it keep a pod from terminating.
objects:
- {apiVersion: v1, kind: Pod, metadata: {name: leaving, namespace: default, deletionTimestamp: "2026-01-01T00:00:30Z", deletionGracePeriodSeconds: 30}, spec: {nodeName: n1, containers: [{name: c}]}, status: {phase: Running}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: "True"}, {type: DiskPressure, status: "True"}]}}
says: |
  Pod default/leaving is being deleted.
    Note: its deletionTimestamp is 2026-01-01T00:00:30Z
      its containers have a grace period of 30 seconds
---
# Without a registry: an image that the node has, one that it may have, and one that it needs to pull.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: offline, namespace: default}
  spec:
    nodeName: n1
    containers:
    - {name: a, image: myapp, imagePullPolicy: Always}
    - {name: b, image: other, imagePullPolicy: Always}
    - {name: c, image: "myapp:1", imagePullPolicy: IfNotPresent}
  status:
    phase: Pending
    containerStatuses:
    - {name: a, image: myapp, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull, message: pull access denied}}}
    - {name: b, image: other, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull, message: network is unreachable}}}
    - {name: c, image: "myapp:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull, message: network is unreachable}}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {images: [{names: ["docker.io/library/myapp:latest"]}]}}
says: |
  Pod default/offline does not start.
    Container a: its image myapp is not available: “pull access denied”
    -> The node has this image, but imagePullPolicy is Always, the default with the tag latest or no tag. If the node's copy is recent enough, set it to IfNotPresent.
    Container b: its image other is not available: “network is unreachable”
    -> Check the registry's name, that it is up, and that the node can reach it, also through its proxy or mirror. To use an image that was loaded into the node, set imagePullPolicy to IfNotPresent.
    Container c: its image myapp:1 is not available: “network is unreachable”
    -> Check the registry's name, that it is up, and that the node can reach it, also through its proxy or mirror.
---
# A large image that is being pulled, and a corrupt one.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: pulling, namespace: default, uid: e}
  spec: {nodeName: n1, containers: [{name: c, image: "r/large:1"}, {name: d, image: "r/broken:1"}]}
  status:
    phase: Pending
    containerStatuses:
    - {name: c, image: "r/large:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ContainerCreating}}}
    - {name: d, image: "r/broken:1", imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: ErrImagePull, message: 'failed to extract layer sha256:1: unexpected EOF'}}}
- {apiVersion: v1, kind: Event, metadata: {name: e1}, involvedObject: {uid: e}, type: Warning, reason: FailedMount, message: 'not yet', lastTimestamp: "2026-01-01T00:00:00Z"}
- {apiVersion: v1, kind: Event, metadata: {name: e2}, involvedObject: {uid: e, fieldPath: 'spec.containers{c}'}, type: Normal, reason: Pulling, message: 'Pulling image "r/large:1"', lastTimestamp: "2026-01-01T00:00:01Z"}
- {apiVersion: v1, kind: Event, metadata: {name: e3}, involvedObject: {uid: e, fieldPath: 'spec.containers{c}'}, type: Normal, reason: Pulling, message: 'Pulling image "r/large:1": 40% of 900 bytes', lastTimestamp: "2026-01-01T00:00:11Z"}
- {apiVersion: v1, kind: Event, metadata: {name: e4}, involvedObject: {uid: e, fieldPath: 'spec.containers{d}'}, type: Warning, reason: Failed, message: 'Error: ErrImagePull', lastTimestamp: "2026-01-01T00:00:12Z"}
says: |
  Pod default/pulling does not start.
    Container d: its image r/broken:1 is not available: “failed to extract layer sha256:1: unexpected EOF”
    -> The image in the registry is corrupt: build it and push it again.
    Note: Container c: its image is being pulled: “Pulling image "r/large:1": 40% of 900 bytes”
---
# A NetworkPolicy admits one client of a Service and blocks the other.
objects:
- {apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, spec: {selector: {app: db}}}
- kind: EndpointSlice
  metadata: {name: db-1, namespace: shop, labels: {kubernetes.io/service-name: db}}
  addressType: IPv4
  ports: [{port: 5432}]
  endpoints: [{addresses: [10.42.0.2]}]
- {kind: Pod, metadata: {name: db, namespace: shop, labels: {app: db}}, status: {podIP: 10.42.0.2}}
- {kind: Pod, metadata: {name: web, namespace: shop, labels: {app: web}}, status: {podIP: 10.42.0.3}}
- {kind: Pod, metadata: {name: web, namespace: blog, labels: {app: web}}, status: {podIP: 10.42.0.4}}
- kind: NetworkPolicy
  metadata: {name: only-web, namespace: shop}
  spec: {podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}
says: |
  Service shop/db has 1 ready endpoint.
    Note: Pod blog/web: ingress to target port 5432/TCP is blocked by NetworkPolicy shop/only-web
    -> If that is not intended, add an ingress rule for the client pod and that port.
---
# An egress policy forgets that DNS uses UDP.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: web, namespace: shop}
  spec: {nodeName: a, containers: [{name: c}]}
  status: {phase: Running, podIP: 10.42.0.3, conditions: [{type: Ready, status: "True"}]}
- {kind: Namespace, metadata: {name: kube-system}}
- {kind: Service, metadata: {name: kube-dns, namespace: kube-system}, spec: {clusterIP: 10.43.0.10}}
- kind: NetworkPolicy
  metadata: {name: dns, namespace: shop}
  spec:
    policyTypes: [Egress]
    egress: [{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}], ports: [{port: 53}]}]
says: |
  Pod shop/web is running and ready.
    Note: Service kube-system/kube-dns: egress to target port 53/UDP is blocked by NetworkPolicy shop/dns
    -> If that is not intended, add an egress rule for the Service's endpoints and that port.
---
# The built-in DNS needs no endpoints.
objects:
- {apiVersion: v1, kind: Service, metadata: {name: kube-dns, namespace: kube-system}, spec: {clusterIP: 10.43.0.10}}
says: |
  Service kube-system/kube-dns is served by the DNS server of each node.
---
# CoreDNS does.
objects:
- {apiVersion: v1, kind: Service, metadata: {name: kube-dns, namespace: kube-system}, spec: {selector: {k8s-app: kube-dns}}}
says: |
  Service kube-system/kube-dns has 0 ready endpoints.
    no pod of the namespace has the labels k8s-app=kube-dns
    -> Start the pods that it is for, or correct its selector.
---
# A pod is followed to each of its PVCs, and from there to the class or the volume.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: db, namespace: default}
  spec:
    containers: [{name: c}]
    volumes:
    - {name: a, persistentVolumeClaim: {claimName: a}}
    - {name: b, persistentVolumeClaim: {claimName: b}}
    - {name: c, persistentVolumeClaim: {claimName: c}}
- {kind: PersistentVolumeClaim, metadata: {name: a, namespace: default}, spec: {storageClassName: standard}}
- {kind: PersistentVolumeClaim, metadata: {name: b, namespace: default}, spec: {volumeName: disk}}
- {kind: PersistentVolume, metadata: {name: disk}, spec: {claimRef: {namespace: shop, name: old}}, status: {phase: Released}}
says: |
  Pod default/db is not scheduled.
    PersistentVolumeClaim a: is not bound
      its StorageClass standard does not exist
      -> Create it, or use another one. The cluster has: none.
    PersistentVolumeClaim b: is not bound
      PersistentVolume disk: is still reserved for the deleted PVC shop/old
      -> If this PVC is to get that data, reserve the volume for it: kubectl patch pv disk -p '{"spec":{"claimRef":{"name":"b","namespace":"default","resourceVersion":null,"uid":null}}}'
    its PVC c does not exist
    -> Create it in the pod's namespace, or correct claimName.
---
# A bound volume is on a node that is gone.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: db, namespace: default}
  spec: {containers: [{name: c}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
- kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default, annotations: {pv.kubernetes.io/bind-completed: "yes"}}
  spec: {volumeName: disk}
  status: {phase: Bound}
- kind: PersistentVolume
  metadata: {name: disk}
  spec: {nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: host, operator: In, values: [old]}]}]}}}
- {kind: Node, metadata: {name: a}, status: {allocatable: {pods: "10"}}}
says: |
  Pod default/db is not scheduled.
    0/1 nodes are available
      Node a: node(s) didn't match PersistentVolume's node affinity
        PersistentVolumeClaim data: is bound
          PersistentVolume disk: is only on nodes with host In old
          -> No node has that now. Bring its node back with the same labels. Only if the data is lost for good, delete the PVC and its pod, and create them again to get an empty volume.
---
# A taint is followed to the node's condition, and free memory has a unit.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: web, namespace: default}
  spec: {containers: [{name: c, resources: {requests: {memory: 2Gi}}}]}
- {kind: Node, metadata: {name: a}, status: {allocatable: {memory: 1G, pods: "10"}}}
- kind: Node
  metadata: {name: b}
  spec: {taints: [{key: node.kubernetes.io/not-ready, effect: NoSchedule}]}
  status: {conditions: [{type: Ready, status: "False", message: runc is not installed}]}
says: |
  Pod default/web is not scheduled.
    0/2 nodes are available
      Node a: insufficient memory: 2Gi requested, 953Mi free
      -> Lower the requests, or add a larger node.
      Node b: has the untolerated taint node.kubernetes.io/not-ready:NoSchedule
        Node b: Ready: “runc is not installed”
        -> Read the kubelet's log. On a Skiff node, run: skiff check-config
      -> The taint is removed when the node is ready.
---
# The old pod keeps a Deployment available while the new one fails.
objects:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: default, uid: d}
  spec: {replicas: 1}
  status: {replicas: 2, updatedReplicas: 1, availableReplicas: 1}
- {kind: ReplicaSet, metadata: {name: web-2, uid: r, ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: d}]}, spec: {selector: {}}}
- kind: Pod
  metadata: {name: web-2-a, namespace: default, ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-2, uid: r}]}
  spec: {nodeName: n1, initContainers: [{name: migrate}], containers: [{name: c}]}
  status:
    phase: Pending
    initContainerStatuses: [{name: migrate, image: x, imageID: x, ready: false, restartCount: 0, state: {running: {}}}]
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, restartCount: 0, state: {waiting: {reason: PodInitializing}}}]
says: |
  Deployment default/web has 1 of 1 pods available, but has a problem.
    Pod web-2-a: does not start
      Init container migrate: it is still running, and the other containers wait for it
      -> If this persists, read its output: kubectl logs web-2-a -c migrate -n default
---
# An Ingress is followed to a Service's ports, and to the workload that has no pods.
objects:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: front, namespace: default}
  spec: {defaultBackend: {service: {name: web, port: {number: 8080}}}}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}
- {kind: Service, metadata: {name: web, namespace: default}, spec: {selector: {app: web}, ports: [{port: 80}]}}
- {kind: Deployment, metadata: {name: web}, spec: {replicas: 0, template: {metadata: {labels: {app: web}}}}}
says: |
  Ingress default/front has an address, but has a problem.
    Service web: has no port 8080
    -> Use one of its ports (80) in the Ingress backend: kubectl patch ingress/front -n default -p '[{"op":"add","path":"/spec/defaultBackend/service/port","value":{"number":80}}]' --type=json
    Service web: has 0 ready endpoints
      no pod of the namespace has the labels app=web
        Deployment web: has 0 of 0 pods available
          it is scaled to 0
          -> If it is meant to run, start it: kubectl scale deployment/web --replicas=1
---
# A patch that addresses a list by index fails if another item has taken that place.
objects:
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: front, namespace: default}
  spec: {rules: [{http: {paths: [{backend: {service: {name: web, port: {number: 8080}}}}]}}]}
  status: {loadBalancer: {ingress: [{ip: 192.0.2.1}]}}
- {kind: Service, metadata: {name: web, namespace: default}, spec: {ports: [{port: 80}], clusterIP: None}}
- {kind: EndpointSlice, metadata: {labels: {kubernetes.io/service-name: web}}, addressType: IPv4, endpoints: [{addresses: [10.42.0.2]}]}
says: |
  Ingress default/front has an address, but has a problem.
    Service web: has no port 8080
    -> Use one of its ports (80) in the Ingress backend: kubectl patch ingress/front -n default -p '[{"op":"test","path":"/spec/rules/0/http/paths/0/backend/service","value":{"name":"web","port":{"number":8080}}},{"op":"add","path":"/spec/rules/0/http/paths/0/backend/service/port","value":{"number":80}}]' --type=json
---
# Deleting a pod by force can leave two of it running.
objects:
- {apiVersion: v1, kind: Pod, metadata: {name: db-0, namespace: default, deletionTimestamp: "2026-01-01T00:00:30Z"}, spec: {nodeName: n1, containers: [{name: c}]}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: Unknown}]}}
says: |
  Pod default/db-0 is being deleted.
    its deletionTimestamp is 2026-01-01T00:00:30Z
      its node n1 is unreachable, so the kubelet cannot confirm that the pod has stopped
      -> Bring the node back. The pod may still run there, and two copies of it can corrupt their data. Only if the machine is powered off for good: kubectl delete pod db-0 --force -n default
---
# A custom resource is followed to what it owns.
objects:
- {apiVersion: example.com/v1, kind: Database, metadata: {name: main, namespace: default, uid: m}}
- kind: Pod
  metadata: {name: main-1, namespace: default, ownerReferences: [{apiVersion: example.com/v1, kind: Database, name: main, uid: m}]}
  spec: {nodeName: typo, containers: [{name: c}]}
says: |
  Database default/main has a problem.
    Pod main-1: does not start
      its node typo does not exist
      -> Correct spec.nodeName, or leave it to the scheduler.
---
# After a reboot without the volume's disk. The pod's phase is from before.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: db, namespace: default}
  spec: {nodeName: n1, containers: [{name: c}], volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
  status: {phase: Running}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: "True"}]}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default}
  status:
    phase: Bound
    conditions: [{type: skiff.dev/DataMissing, status: "True", reason: DirectoryMissing, message: its path is gone, lastTransitionTime: "2026-01-01T00:00:00Z"}]
says: |
  Pod default/db is not running.
    PersistentVolumeClaim data: lacks its data
      “its path is gone”
      -> Bring the data back: mount its disk, or restore it beside that path and rename it, since the pod starts once the path exists. If `skiff volume list` shows it as deleted, run `skiff volume undelete`. Only if the data is lost for good, accept an empty volume: kubectl annotate pvc data skiff.dev/accept-empty-volume=2026-01-01T00:00:00Z --overwrite -n default
---
# The pod that waited has been deleted, and the directory may be back.
objects:
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: default}
  status:
    phase: Bound
    conditions: [{type: skiff.dev/DataMissing, status: "True", reason: DirectoryMissing, message: its path is gone, lastTransitionTime: "2026-01-01T00:00:00Z"}]
says: |
  PersistentVolumeClaim default/data is bound.
    Note: an earlier pod waited for its data, and the next one checks again: “its path is gone”
---
# After a reboot without a device.
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: stick, namespace: default, uid: s}
  spec: {nodeName: n1, containers: [{name: c}]}
  status:
    phase: Running
    containerStatuses:
    - {name: c, image: i, imageID: i, ready: false, restartCount: 0, state: {waiting: {reason: CrashLoopBackOff}},
       lastState: {terminated: {exitCode: 255, finishedAt: "2026-01-01T00:00:00Z"}}}
- {apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: "True"}]}}
- apiVersion: v1
  kind: Event
  metadata: {name: e, namespace: default}
  involvedObject: {uid: s}
  type: Warning
  reason: Failed
  message: "Error: hostPath type check failed: /dev/ttyUSB0 does not exist"
  lastTimestamp: "2026-01-01T00:00:30Z"
says: |
  Pod default/stick is not running.
    Container c: it waits for a volume: “Failed: Error: hostPath type check failed: /dev/ttyUSB0 does not exist”
    -> If a disk or device belongs at that path on the node, bring it back: a new directory would be empty. Otherwise create the path, or change the hostPath's type.
---
objects:
- apiVersion: v1
  kind: Pod
  metadata: {name: cache, namespace: default, uid: e, labels: {app: cache}}
  spec: {nodeName: n1, containers: [{name: c, ports: [{containerPort: 6380}], readinessProbe: {tcpSocket: {port: 6379}}}]}
  status:
    phase: Running
    containerStatuses: [{name: c, image: x, imageID: "", ready: false, started: true, restartCount: 0, state: {running: {startedAt: "1969-12-31T00:00:00Z"}}}]
- {apiVersion: v1, kind: Service, metadata: {name: cache, namespace: default}, spec: {selector: {app: cache}, ports: [{port: 6379}]}}
- {apiVersion: v1, kind: Event, metadata: {name: e1}, involvedObject: {uid: e, fieldPath: "spec.containers{c}"}, type: Warning, reason: Unhealthy, message: 'Readiness probe failed: dial tcp 10.42.0.9:6379: connect: connection refused', lastTimestamp: "2026-01-01T00:00:00Z"}
says: |
  Pod default/cache is running but not ready.
    Container c: it is running, but its readiness probe (port 6379) fails: “dial tcp 10.42.0.9:6379: connect: connection refused”
      probably nothing listens on port 6379: the pod declares containerPort 6380
      -> Make it listen on port 6379, or move both its probes and its Service's targetPort to 6380.
---
# A program of the host keeps a Service's port. No command is offered that would hide it.
objects:
- kind: Service
  metadata: {name: git, namespace: default}
  spec: {type: LoadBalancer, ports: [{port: 22}]}
  status:
    loadBalancer: {ingress: [{ip: 192.0.2.1}]}
    conditions: [{type: skiff.dev/PortConflict, status: "True", reason: HostProgram, message: "programs of the host keep these ports: 22/TCP on node n1"}]
- {kind: EndpointSlice, metadata: {labels: {kubernetes.io/service-name: git}}, addressType: IPv4, ports: [{port: 22}], endpoints: [{addresses: [10.42.0.2]}]}
says: |
  Service default/git has 1 ready endpoint, but has a problem.
    it is not served where a program of the node had its port first
      “programs of the host keep these ports: 22/TCP on node n1”
    -> Give the Service another port, or stop and disable the program, which `ss -tulpn` names on the node; the Service gets the port a minute later. To hide the program from its clients instead, an administrator can list the port in the Service's annotation skiff.dev/take-host-ports.
