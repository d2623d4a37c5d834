-- Let rows of the history be deleted although a publication FOR ALL TABLES covers it: it has no primary key.
ALTER TABLE {history_default} REPLICA IDENTITY FULL
