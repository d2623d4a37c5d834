-- Set some storage parameters of a table and keep the others. Holds SHARE UPDATE EXCLUSIVE briefly.
ALTER TABLE {table} SET ({parameters})
