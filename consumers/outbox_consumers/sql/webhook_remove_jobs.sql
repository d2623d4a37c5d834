-- Delete all jobs of an endpoint.
DELETE FROM {job} WHERE consumer = {consumer} AND topic = %(name)s
