"""Describe an outbox and a connector that exist already, without changing them.

`survey` reads the servers, `corrections` decides which properties lose events, `description` and
`definition_text` make the definition file, and `report` says what `apply` would keep and change.
"""
