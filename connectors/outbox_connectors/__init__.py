"""Define how an outbox row becomes a Kafka record: the contract between writers and consumers.

`outbox_pipeline` and `outbox_consumers` both depend on this package. It imports neither of them.
"""
