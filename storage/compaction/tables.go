package compaction

// TableGroupPrefix starts the name of the consumer group that holds the position of an Iceberg
// table. Such a group stays before an erase marker until the table has removed the key's rows.
const TableGroupPrefix = "iceberg-"
