-- Make the index of a partition a part of the partitioned table's index. Briefly blocks writes to the partition.
ALTER INDEX {parent} ATTACH PARTITION {index}
