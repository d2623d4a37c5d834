"""The inbox: claiming event ids, creating the tables, and expiring old ids."""
