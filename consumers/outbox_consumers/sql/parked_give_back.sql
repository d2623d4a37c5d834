-- Stop counting an attempt that ended without a result and without a crash.
UPDATE {job} SET taken = taken - 1 WHERE position = %(position)s AND taken = %(token)s
