"""Read the current state of each server, one module per server. All sampling I/O happens here."""
