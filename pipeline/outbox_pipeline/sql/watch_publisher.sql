-- Read the stored publisher of the outbox, and why it was stored.
SELECT jsonb_build_object('publisher', road, 'why', why, 'at', extract(epoch FROM since)) AS stored FROM {publisher}
