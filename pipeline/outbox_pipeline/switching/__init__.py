"""`switch`: change the publisher of a live outbox. `recover` and `reshard` share the steps in `cutover`."""
