"""Background actions of the long-running watch: sending ticks, restarting tasks and running jobs."""
