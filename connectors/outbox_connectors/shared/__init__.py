"""Internal code that the pipeline and the consumers share. It is not part of the contract."""
