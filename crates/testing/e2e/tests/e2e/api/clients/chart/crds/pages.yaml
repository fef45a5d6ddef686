apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bookmarks.page.example.com}
spec:
  group: page.example.com
  scope: Namespaced
  names: {plural: bookmarks, kind: Bookmark}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {of: {type: string}}}}}}
