"""Generate a definition for an existing outbox and connector, without changing either.

`survey` inspects the servers. `corrections` finds connector properties that can lose events. `description`
generates the definition file. `report` summarizes the effect of running `apply`.
`polled_table` does all this for a table without a connector.
"""
