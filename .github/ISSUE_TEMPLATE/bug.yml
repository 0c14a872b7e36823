name: Bug report
description: A promise is broken, or the crate does not work on your Redis.
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the error or the log's warnings, and the crate's version.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `redlock-fifo doctor --exercise`
      description: >
        Install the tool with the features `cli,tls`, and pass the nodes and settings that your clients use. The output
        has no passwords, but it names your servers.
      render: text
  - type: input
    id: service
    attributes:
      label: Which Redis?
      placeholder: ElastiCache 7.1 with one replica
