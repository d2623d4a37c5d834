"""`audit`: compare all rows of the outbox with the topics."""
