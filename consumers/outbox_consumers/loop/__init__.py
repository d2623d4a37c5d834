"""The consumer loop: fetch records, handle them in a transaction, store offsets and retry failures."""
