text: one
replicas: 1
