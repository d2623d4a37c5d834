-- Read the valid lines of pg_hba.conf, in the order in which the server tries them.
SELECT line_number AS line, type, database AS databases, user_name AS users, address, netmask, auth_method AS method
FROM pg_hba_file_rules
WHERE error IS NULL
