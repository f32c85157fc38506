package telemetry

import (
	"time"

	"go.opentelemetry.io/otel/metric"
)

// IcebergTotals sum up a process of `malachi-iceberg sync`.
type IcebergTotals struct {
	Records, Gaps, ErasedKeys, Misfits int64
	Tables, FailedTables               int
	Lag, ErasureAge                    time.Duration // the highest
}

// ForIceberg returns the metrics of a writer of Iceberg tables.
func ForIceberg(read func() IcebergTotals) Instruments {
	return Instruments{
		"malachi-iceberg",
		func(s *instrumentSet) func(metric.Observer) { return declareIceberg(s, read) },
	}
}

func declareIceberg(s *instrumentSet, read func() IcebergTotals) func(metric.Observer) {
	records := s.newCounter("malachi.iceberg.records", "{record}", "Rows that this process has committed.")
	gaps := s.newCounter("malachi.iceberg.gaps", "{gap}", "Gaps that were recorded in the tables since the start.")
	erased := s.newCounter("malachi.iceberg.erased_keys", "{key}", "Erasures that this process has completed.")
	misfits := s.newCounter("malachi.iceberg.misfit_records", "{record}",
		"Committed rows that were not decoded, or in which a declared field does not fit its column.")
	tables := s.newGauge("malachi.iceberg.tables", "{table}", "Topics that are kept as tables.")
	failed := s.newGauge("malachi.iceberg.failed_tables", "{table}", "Tables whose last update has failed.")
	lag := s.newSeconds("malachi.iceberg.lag", "The longest time since a table had all records of its topic.")
	age := s.newSeconds("malachi.iceberg.erasure_age",
		"The age of the oldest pending erasure, or of the oldest gap that can hide one. "+
			"It omits seven days of waiting for S3 Tables to expire snapshots.")
	return func(o metric.Observer) {
		t := read()
		o.ObserveInt64(records, t.Records)
		o.ObserveInt64(gaps, t.Gaps)
		o.ObserveInt64(erased, t.ErasedKeys)
		o.ObserveInt64(misfits, t.Misfits)
		o.ObserveInt64(tables, int64(t.Tables))
		o.ObserveInt64(failed, int64(t.FailedTables))
		o.ObserveFloat64(lag, t.Lag.Seconds())
		o.ObserveFloat64(age, t.ErasureAge.Seconds())
	}
}
