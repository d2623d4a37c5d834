-- Add the column that says whose ids were deleted, unless the journal has it. The role must own the journal.
ALTER TABLE {journal} ADD COLUMN IF NOT EXISTS consumer text COLLATE "C"
