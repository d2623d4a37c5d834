"""`recover` and `write-off`: repair a pipeline, and publish its missing events or accept their loss."""
