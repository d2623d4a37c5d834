-- Delete finished jobs that this worker still holds. If two workers finish a job, only one matches its row.
-- There is deliberately no condition on `state`, so that the planner cannot choose an index on states.
-- None is needed, because only leased jobs have a worker.
DELETE FROM {job} AS job
USING unnest(%(positions)b::bigint[], %(tokens)b::integer[]) AS mine(position, taken)
WHERE job.position = mine.position AND job.taken = mine.taken
  AND job.worker = %(worker)s
RETURNING job.queue
