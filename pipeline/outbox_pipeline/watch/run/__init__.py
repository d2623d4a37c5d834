"""Run the watch: sample, assess, act and serve, once or until it is stopped."""
