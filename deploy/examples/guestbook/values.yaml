images:
  # Holds the images `guestbook` and `postgres`. `make example` imports them into the workers under this name.
  registry: tricorn.local
  tag: "1"
  # The name of a Secret with the registry's credentials.
  pullSecret: ""

web:
  title: Guestbook
  replicas: 2
  # The port on every worker. 0 takes a free one.
  nodePort: 30081

database:
  # Helm cannot change the size after the installation.
  size: 1Gi
  maxConnections: 50
  # The name of a Secret with the key `password`. Without one, the chart generates a password and keeps it.
  existingSecret: ""

dumps:
  schedule: "*/10 * * * *"
  # How many dumps are kept.
  keep: 6
  size: 1Gi
