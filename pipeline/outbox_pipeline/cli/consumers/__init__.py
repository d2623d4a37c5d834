"""The commands that act on a consumer, its inbox or its webhooks."""
