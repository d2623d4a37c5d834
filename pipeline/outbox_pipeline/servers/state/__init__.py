"""The state that a pipeline stores in its database and in local files, such as the active publisher."""
