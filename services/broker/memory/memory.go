// Package memory divides a broker's memory among its budgets, caches and buffers. It is pure, and
// does not look at the host.
package memory

const mib = 1 << 20

// Minimum is the least memory for which a broker is sized, so that its queues hold several of the
// largest batches. It is a little below 512 MB, so that this size qualifies in either unit.
const Minimum = 480 * mib

// Plan holds upper bounds, in bytes unless stated. Nothing is allocated ahead of its use.
type Plan struct {
	Requests, Responses int64 // the budgets of admission
	PeerReads           int64 // in flight from one broker
	Unsent              int64 // in the socket of one client

	Feeds   int64 // the budget of waiting feeds
	Windows int64 // the recent records that feeds share

	LastPolls int64 // what the next poll of a group's member can reuse

	Journal  int64 // appended, and not yet in the segment files
	Received int64 // replication requests that wait for the disk
	Lagging  int64 // batches that are kept for followers
	Followed int64 // the newest batches of followed segments, for consumers
	// Uncommitted bounds the appends that wait for a quorum. It overlaps with Requests, which
	// covers neither forwarded appends nor those whose callers have left.
	Uncommitted int64

	BucketCache, BucketReads int64
	KeyCache                 int64
	KeyEntries               int64 // a count, of the key index's tables
	CompactionKeys           int64 // a count, of one pass

	VerifiedUploads int64 // a count; each holds a batch
	RepairPieces    int64 // a count, of one repair; each has 1 MiB

	// PageCache is how much of the newest records stays in the page cache. It is outside the heap,
	// and the kernel reclaims it when memory is short.
	PageCache int64
}

// Divide returns the plan for a total of at least Minimum. For 0 it returns the zero Plan, with
// which each component uses its fixed default.
//
// Budgets and caches grow without bound. Queues stop where a longer one would only add latency.
func Divide(total uint64) Plan {
	if total == 0 {
		return Plan{}
	}
	n := int64(total)
	return Plan{
		Requests:  n / 16 * 3,
		Responses: n / 4,
		PeerReads: n / 32,
		Unsent:    min(n/4096, 4*mib),

		Feeds:   n / 4,
		Windows: n / 16,

		LastPolls: n / 256,

		Journal:  min(n/16, 64*mib),
		Received: min(n/8, 256*mib),
		Lagging:  min(n/32, 128*mib),
		Followed: min(n/64, 64*mib),

		Uncommitted: min(n/16*3, 256*mib),

		BucketCache:    n / 16,
		BucketReads:    min(max(n/32, 16*mib), 128*mib), // at least one GET
		KeyCache:       n / 64,
		KeyEntries:     min(n/1024, 8<<20),
		CompactionKeys: min(n/512, 6_000_000),

		VerifiedUploads: min(n/(256*mib), 4),
		RepairPieces:    min(n/(128*mib), 8),

		PageCache: max(n/16, 256*mib),
	}
}

// HeapLimit returns the soft limit of the Go runtime. The rest is for the program's code, socket
// buffers, unwritten file pages and the key map of compaction.
func HeapLimit(total uint64) int64 { return int64(total / 4 * 3) }

// ForHeapLimit is the inverse of HeapLimit.
func ForHeapLimit(limit int64) uint64 { return uint64(limit) / 3 * 4 }
