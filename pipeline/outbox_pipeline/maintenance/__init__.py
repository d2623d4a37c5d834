"""Prune old rows and create daily partitions, for `prune`, the watch and the relay."""
