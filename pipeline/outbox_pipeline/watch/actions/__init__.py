"""Background actions of `outboxctl watch`.

They send ticks, restart failed connector tasks, and run periodic maintenance.
"""
