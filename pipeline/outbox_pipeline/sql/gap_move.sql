-- Assign the open gaps of a slot to the slot that replaces it.
UPDATE {gap} SET slot = %(successor)s, position = NULL WHERE slot = %(slot)s AND closed_at IS NULL
