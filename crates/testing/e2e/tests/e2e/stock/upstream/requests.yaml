# Requests in their order, after all objects were made: `ask` is method and path, N the namespace `default` in the core
# group and A the same in apps. A body without `type` is JSON.

# Custom resources.
- {do: make a widget, ask: POST W, body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: a}, spec: {color: red, parts: [{name: x}], odd: 1}}}
- {do: make a widget that is not valid, ask: POST W, body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: b}, spec: {color: green, parts: [{name: x}, {name: x}]}}}
- {do: make a widget of the wrong type, ask: POST W, body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: b}, spec: {color: red, size: ten}}}
- {do: make a widget against a rule, ask: POST W, body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: b}, spec: {color: red, size: 7}}}
- {do: make a widget without a spec's field, ask: POST W, body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: b}, spec: {}}}
- {do: make a strict widget, ask: "POST W?fieldValidation=Strict", body: {apiVersion: example.com/v1, kind: Widget, metadata: {name: b}, spec: {color: red, odd: 1, parts: [{name: x, more: 1}]}}}
- {do: patch a widget by strategy, ask: PATCH W/a, type: application/strategic-merge-patch+json, body: {spec: {size: 2}}}
- {do: patch a widget, ask: PATCH W/a, type: application/merge-patch+json, body: {spec: {size: 2}}}
- {do: see a widget's scale, ask: GET W/a/scale}
- {do: scale a widget, ask: PATCH W/a/scale, type: application/merge-patch+json, body: {spec: {replicas: 3}}}
- {do: see widgets as a table, ask: GET W, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: apply a widget, ask: "PATCH W/a?fieldManager=me", type: application/apply-patch+yaml, body: {apiVersion: example.com/v1, kind: Widget, spec: {size: 4}}}
- {do: end a widget, ask: DELETE W/a}

# Bodies that cannot be read, and fields that are not there.
- {do: make nothing, ask: POST N/configmaps, body: ""}
- {do: make what is no JSON, ask: POST N/configmaps, body: "{"}
- {do: make a list, ask: POST N/configmaps, body: []}
- {do: make something of no kind, ask: POST N/configmaps, body: {metadata: {name: x}}}
- {do: make something of another kind, ask: POST N/configmaps, body: {apiVersion: v1, kind: Secret, metadata: {name: x}}}
- {do: make something of another version, ask: POST N/configmaps, body: {apiVersion: v2, kind: ConfigMap, metadata: {name: x}}}
- {do: make something in another content type, ask: POST N/configmaps, type: text/plain, body: {metadata: {name: x}}}
- {do: make something of the wrong type, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: x}, data: {a: 1}}}
- {do: make a pod with a text for a number, ask: POST N/pods, body: {apiVersion: v1, kind: Pod, metadata: {name: x}, spec: {containers: [{name: a, image: b, ports: [{containerPort: "80"}]}]}}}
- {do: make a pod with an amount that is none, ask: POST N/pods, body: {apiVersion: v1, kind: Pod, metadata: {name: x}, spec: {containers: [{name: a, image: b, resources: {limits: {cpu: much}}}]}}}
- {do: make something strict, ask: "POST N/configmaps?fieldValidation=Strict", body: '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x", "odd": 1}, "data": {"a": "b", "a": "c"}, "more": {}}'}
- {do: make something with warnings, ask: "POST N/configmaps?fieldValidation=Warn", body: '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "warned", "odd": 1}, "data": {"a": "b", "a": "c"}, "more": {}}'}
- {do: make something regardless, ask: "POST N/configmaps?fieldValidation=Ignore", body: {apiVersion: v1, kind: ConfigMap, metadata: {name: ignored}, more: {}}}
- {do: make something with a validation that there is not, ask: "POST N/configmaps?fieldValidation=Often", body: {metadata: {name: x}}}
- {do: make something that lets go of what it does not know, ask: "POST N/configmaps?dryRun=Some", body: {metadata: {name: x}}}
- {do: make something without a name, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap}}
- {do: make something with a name that is none, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: "A b"}}}
- {do: make something with labels that are none, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: a, labels: {"a b": "c d"}, annotations: {"a b": c}, finalizers: [x], ownerReferences: [{apiVersion: v1, kind: Pod, name: a}]}}}
- {do: make something in another namespace, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: other}}}
- {do: make something in no namespace, ask: POST /api/v1/namespaces/nowhere/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: a}}}
- {do: make something twice, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}}
- {do: make something with a version, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: a, resourceVersion: "1"}}}
- {do: make a namespace in a namespace, ask: POST /api/v1/namespaces, body: {apiVersion: v1, kind: Namespace, metadata: {name: inner, namespace: outer}}}

# What is not there.
- {do: see nothing, ask: GET N/configmaps/nothing}
- {do: see a resource that there is not, ask: GET N/nothings}
- {do: see a group that there is not, ask: GET /apis/nothing.example.com/v1/things}
- {do: see a part that there is not, ask: GET N/configmaps/settings/status}
- {do: see the log of a pod that there is not, ask: GET N/pods/nothing/log}
- {do: see the log of a pod that is nowhere, ask: GET N/pods/plain/log}
- {do: end nothing, ask: DELETE N/configmaps/nothing}
- {do: change nothing, ask: PUT N/configmaps/nothing, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: nothing, resourceVersion: "5"}}}
- {do: patch nothing, ask: PATCH N/configmaps/nothing, type: application/merge-patch+json, body: {}}
- {do: make with a method that there is not, ask: POST N/configmaps/settings, body: {}}
- {do: end all nodes by a method that there is not, ask: PUT /api/v1/nodes, body: {}}

# Lists.
- {do: list config maps by label, ask: "GET N/configmaps?labelSelector=app%3Dweb"}
- {do: list by a selector that is none, ask: "GET N/configmaps?labelSelector=a%20b%3D"}
- {do: list by a field, ask: "GET N/configmaps?fieldSelector=metadata.name%3Dsettings"}
- {do: list by a field that there is not, ask: "GET N/configmaps?fieldSelector=data.a%3Db"}
- {do: list by fields that are none, ask: "GET N/configmaps?fieldSelector=a"}
- {do: list with a token that is none, ask: "GET N/configmaps?limit=1&continue=x"}
- {do: list with a version that is none, ask: "GET N/configmaps?resourceVersion=x"}
- {do: list as it was and not, ask: "GET N/configmaps?resourceVersionMatch=Exact"}
- {do: list less than nothing, ask: "GET N/configmaps?limit=-1"}
- {do: see pods as a table, ask: GET N/pods, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see deployments as a table, ask: GET A/deployments, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see services as a table, ask: GET N/services, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see nodes as a table, ask: GET /api/v1/nodes, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see claims as a table, ask: GET N/persistentvolumeclaims, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see autoscalers as a table, ask: GET /apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers, accept: application/json;as=Table;v=v1;g=meta.k8s.io}
- {do: see the metadata of config maps, ask: GET N/configmaps/settings, accept: application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io}
- {do: see something in a form that there is not, ask: GET N/configmaps/settings, accept: text/plain}

# Changes.
- {do: patch by strategy, ask: PATCH A/deployments/web, type: application/strategic-merge-patch+json, body: {spec: {template: {spec: {containers: [{name: side, image: b}, {name: main, env: [{name: A, value: b}]}]}}}}}
- {do: patch by strategy and delete, ask: PATCH A/deployments/web, type: application/strategic-merge-patch+json, body: {spec: {template: {spec: {containers: [{name: side, $patch: delete}]}}}}}
- {do: patch by JSON, ask: PATCH N/configmaps/settings, type: application/json-patch+json, body: [{op: test, path: /data/a, value: b}, {op: add, path: /data/z, value: "1"}]}
- {do: patch by JSON what is not so, ask: PATCH N/configmaps/settings, type: application/json-patch+json, body: [{op: test, path: /data/a, value: x}]}
- {do: patch by JSON what is not there, ask: PATCH N/configmaps/settings, type: application/json-patch+json, body: [{op: remove, path: /data/none}]}
- {do: patch by JSON in a way that there is not, ask: PATCH N/configmaps/settings, type: application/json-patch+json, body: [{op: turn, path: /data}]}
- {do: patch by JSON that is no list, ask: PATCH N/configmaps/settings, type: application/json-patch+json, body: {}}
- {do: patch by merging into the wrong type, ask: PATCH N/configmaps/settings, type: application/merge-patch+json, body: {data: {a: 1}}}
- {do: patch by merging a list, ask: PATCH N/configmaps/settings, type: application/merge-patch+json, body: []}
- {do: patch strictly, ask: "PATCH N/configmaps/settings?fieldValidation=Strict", type: application/merge-patch+json, body: {odd: 1}}
- {do: patch in a way that there is not, ask: PATCH N/configmaps/settings, type: application/json, body: {}}
- {do: patch the name, ask: PATCH N/configmaps/settings, type: application/merge-patch+json, body: {metadata: {name: other}}}
- {do: change what was changed, ask: PUT N/configmaps/settings, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: settings, resourceVersion: "1"}}}
- {do: change another, ask: PUT N/configmaps/settings, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: other}}}
- {do: change one with another uid, ask: PUT N/configmaps/settings, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: settings, uid: x}}}
- {do: change without a version, ask: PUT N/configmaps/settings, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {a: c}}}
- {do: change a service, ask: PATCH N/services/cluster, type: application/merge-patch+json, body: {spec: {type: NodePort}}}
- {do: change a service back, ask: PATCH N/services/cluster, type: application/merge-patch+json, body: {spec: {type: ClusterIP}}}
- {do: change a service's address, ask: PATCH N/services/fixed, type: application/merge-patch+json, body: {spec: {clusterIP: 10.43.7.8}}}
- {do: take an address that is taken, ask: POST N/services, body: {apiVersion: v1, kind: Service, metadata: {name: x}, spec: {clusterIP: 10.43.7.7, ports: [{port: 80}]}}}
- {do: take an address that is elsewhere, ask: POST N/services, body: {apiVersion: v1, kind: Service, metadata: {name: x}, spec: {clusterIP: 10.0.0.1, ports: [{port: 80}]}}}
- {do: take a port that is elsewhere, ask: POST N/services, body: {apiVersion: v1, kind: Service, metadata: {name: x}, spec: {type: NodePort, ports: [{port: 80, nodePort: 80}]}}}
- {do: change a pod's image, ask: PATCH N/pods/plain, type: application/strategic-merge-patch+json, body: {spec: {containers: [{name: main, image: other}]}}}
- {do: say how a deployment is, ask: PATCH A/deployments/web/status, type: application/merge-patch+json, body: {status: {replicas: 1, observedGeneration: 1}, spec: {replicas: 9}}}
- {do: change a deployment's status by the way, ask: PATCH A/deployments/web, type: application/merge-patch+json, body: {status: {replicas: 5}}}

# Scale.
- {do: see the scale, ask: GET A/deployments/web/scale}
- {do: scale, ask: PATCH A/deployments/web/scale, type: application/merge-patch+json, body: {spec: {replicas: 3}}}
- {do: scale below nothing, ask: PATCH A/deployments/web/scale, type: application/merge-patch+json, body: {spec: {replicas: -1}}}
- {do: scale as a whole, ask: PUT A/deployments/web/scale, body: {apiVersion: autoscaling/v1, kind: Scale, metadata: {name: web, namespace: default}, spec: {replicas: 2}}}

# Server-side apply.
- {do: apply as one, ask: "PATCH A/deployments/applied?fieldManager=one", type: application/apply-patch+yaml, body: {apiVersion: apps/v1, kind: Deployment, metadata: {name: applied}, spec: {replicas: 1, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: main, image: a, ports: [{containerPort: 80}]}]}}}}}
- {do: apply as another, ask: "PATCH A/deployments/applied?fieldManager=two", type: application/apply-patch+yaml, body: {apiVersion: apps/v1, kind: Deployment, metadata: {name: applied}, spec: {replicas: 2, template: {spec: {containers: [{name: main, image: b}]}}}}}
- {do: apply as another with force, ask: "PATCH A/deployments/applied?fieldManager=two&force=true", type: application/apply-patch+yaml, body: {apiVersion: apps/v1, kind: Deployment, metadata: {name: applied}, spec: {replicas: 2, template: {spec: {containers: [{name: main, image: b}]}}}}}
- {do: apply less as one, ask: "PATCH A/deployments/applied?fieldManager=one", type: application/apply-patch+yaml, body: {apiVersion: apps/v1, kind: Deployment, metadata: {name: applied}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: main}]}}}}}
- {do: apply as nobody, ask: PATCH N/configmaps/settings, type: application/apply-patch+yaml, body: {apiVersion: v1, kind: ConfigMap}}
- {do: apply what is no object, ask: "PATCH N/configmaps/settings?fieldManager=one", type: application/apply-patch+yaml, body: "a: ["}
- {do: apply without a kind, ask: "PATCH N/configmaps/settings?fieldManager=one", type: application/apply-patch+yaml, body: {data: {a: b}}}
- {do: apply a field that there is not, ask: "PATCH N/configmaps/settings?fieldManager=one", type: application/apply-patch+yaml, body: {apiVersion: v1, kind: ConfigMap, odd: 1}}
- {do: apply with fields' owners, ask: "PATCH N/configmaps/settings?fieldManager=one", type: application/apply-patch+yaml, body: {apiVersion: v1, kind: ConfigMap, metadata: {managedFields: [{manager: a}]}}}

# Ends.
- {do: make something that somebody holds, ask: POST N/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: held, finalizers: [example.com/hold]}}}
- {do: end what somebody holds, ask: DELETE N/configmaps/held}
- {do: hold it more, ask: PATCH N/configmaps/held, type: application/merge-patch+json, body: {metadata: {finalizers: [example.com/hold, example.com/more]}}}
- {do: let go of it, ask: PATCH N/configmaps/held, type: application/merge-patch+json, body: {metadata: {finalizers: null}}}
- {do: see that it is gone, ask: GET N/configmaps/held}
- {do: end another one, ask: DELETE N/configmaps/settings, body: {apiVersion: v1, kind: DeleteOptions, preconditions: {uid: other}}}
- {do: end in both ways, ask: DELETE N/configmaps/settings, body: {apiVersion: v1, kind: DeleteOptions, orphanDependents: true, propagationPolicy: Foreground}}
- {do: end in a way that there is not, ask: "DELETE N/configmaps/settings?propagationPolicy=Slowly"}
- {do: end in the foreground, ask: "DELETE A/deployments/recreated?propagationPolicy=Foreground"}
- {do: end a pod, ask: DELETE N/pods/plain}
- {do: end the namespace default, ask: DELETE /api/v1/namespaces/default}
- {do: end a namespace, ask: DELETE /api/v1/namespaces/another}
- {do: make something in a namespace that ends, ask: POST /api/v1/namespaces/another/configmaps, body: {apiVersion: v1, kind: ConfigMap, metadata: {name: a}}}
- {do: end all secrets, ask: "DELETE N/secrets?labelSelector=none%3Dthere"}

# What is asked about people.
- {do: ask whether one may, ask: POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews, body: {apiVersion: authorization.k8s.io/v1, kind: SelfSubjectAccessReview, spec: {resourceAttributes: {verb: get, resource: pods}}}}
- {do: ask whether jane may, ask: POST /apis/authorization.k8s.io/v1/subjectaccessreviews, body: {apiVersion: authorization.k8s.io/v1, kind: SubjectAccessReview, spec: {user: jane, resourceAttributes: {verb: get, resource: pods, namespace: default}}}}
- {do: ask whether jane may do more, ask: POST /apis/authorization.k8s.io/v1/subjectaccessreviews, body: {apiVersion: authorization.k8s.io/v1, kind: SubjectAccessReview, spec: {user: jane, resourceAttributes: {verb: delete, resource: pods, namespace: default}}}}
- {do: ask who one is, ask: POST /apis/authentication.k8s.io/v1/selfsubjectreviews, body: {apiVersion: authentication.k8s.io/v1, kind: SelfSubjectReview}}
- {do: ask for a token for no time, ask: POST N/serviceaccounts/robot/token, body: {apiVersion: authentication.k8s.io/v1, kind: TokenRequest, spec: {expirationSeconds: 1}}}

# What there is.
- {do: see the versions, ask: GET /api}
- {do: see core, ask: GET /api/v1}
- {do: see apps, ask: GET /apis/apps}
- {do: see apps/v1, ask: GET /apis/apps/v1}
- {do: see batch/v1, ask: GET /apis/batch/v1}
- {do: see networking, ask: GET /apis/networking.k8s.io/v1}
- {do: see widgets, ask: GET /apis/example.com/v1}
- {do: see a path that there is not, ask: GET /nothing}
