"""Keep the measurements from earlier samples of a pipeline's state."""
