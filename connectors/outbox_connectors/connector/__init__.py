"""What a connector's configuration means: what it captures, which records it writes, how it has drifted."""
