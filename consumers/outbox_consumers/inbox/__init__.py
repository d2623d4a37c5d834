"""The inbox: claiming event ids, creating the tables, and expiring old ids.

`schema` lists the tables. If you add a table that holds per-consumer rows, add a statement for renaming to
`sql/names.sql`. Also update the guides on uninstalling and on erasing personal data.
"""
