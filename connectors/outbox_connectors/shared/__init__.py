"""Code that the pipeline and the consumers both use. It is internal, and no part of the contract."""
