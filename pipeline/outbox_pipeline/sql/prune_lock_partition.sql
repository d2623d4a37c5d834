-- Keep new rows out of a partition that is about to be dropped. Readers pass: they hold the parent, which the DROP needs.
LOCK TABLE {partition} IN SHARE MODE
