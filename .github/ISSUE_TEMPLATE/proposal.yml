name: Proposal
description: Something that the project should do, or explain better.
labels: [enhancement]
body:
  - type: textarea
    id: need
    attributes:
      label: What are you trying to do, and how do you do it today?
    validations:
      required: true
  - type: textarea
    id: idea
    attributes:
      label: What would help?
      description: If you can, show the command, definition or code that you would like to write.
