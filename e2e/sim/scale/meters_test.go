package scale

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
)

// series has one value for each broker, in the order of rig.Brokers.
type series []float64

func (s series) sum() (total float64) {
	for _, v := range s {
		total += v
	}
	return total
}

func (s series) mean() float64 { return s.sum() / float64(len(s)) }

// peak returns the highest value over the mean.
func (s series) peak() float64 { return slices.Max(s) / s.mean() }

// shareOfLast returns the mean of the last n values over the mean of all. It is 1 if the n youngest
// brokers carry their full share.
func (s series) shareOfLast(n int) float64 { return s[len(s)-n:].mean() / s.mean() }

// minus subtracts an earlier series, which lacks the brokers that were added since.
func (s series) minus(earlier series) series {
	difference := slices.Clone(s)
	for i, v := range earlier {
		difference[i] -= v
	}
	return difference
}

// meters holds what each broker has done, in megabytes at full scale.
type meters struct {
	// writes is what clients have sent to the broker, and reads what it has sent to them.
	writes, reads series
	// replicaWrites is what the broker has appended to segment files, as a primary or a follower.
	replicaWrites series
	// copied is what repairs and decommissions have written to the broker, and diskReads what it
	// has read from segment files.
	copied, diskReads series
}

// readMeters returns the totals of all brokers, including stopped ones.
func (r *rig) readMeters() (m meters) {
	for _, b := range r.Brokers() {
		in, out := b.ClientBytes()
		d := r.driveOf(b.Name)
		m.writes = append(m.writes, toMegabytes(int64(in)))
		m.reads = append(m.reads, toMegabytes(int64(out)))
		m.replicaWrites = append(m.replicaWrites, toMegabytes(d.written.Load()))
		m.copied = append(m.copied, toMegabytes(d.copied.Load()))
		m.diskReads = append(m.diskReads, toMegabytes(d.read.Load()))
	}
	return m
}

// toMegabytes converts simulated bytes to megabytes at full scale.
func toMegabytes(bytes int64) float64 { return float64(bytes) * shrink / megabyte }

func (m meters) since(earlier meters) meters {
	return meters{
		writes:        m.writes.minus(earlier.writes),
		reads:         m.reads.minus(earlier.reads),
		replicaWrites: m.replicaWrites.minus(earlier.replicaWrites),
		copied:        m.copied.minus(earlier.copied),
		diskReads:     m.diskReads.minus(earlier.diskReads),
	}
}

// watch lets a period pass, and returns what the brokers did in it.
func (r *rig) watch(period time.Duration) meters {
	before := r.readMeters()
	r.Sleep(period)
	return r.readMeters().since(before)
}

// drive counts the bytes of one broker's segment files.
type drive struct {
	written, copied, read atomic.Int64
	// hang, if not nil, blocks every sync of the broker's data disk until it is closed.
	hang atomic.Pointer[chan struct{}]
}

func (r *rig) driveOf(broker string) *drive {
	d, _ := r.drives.LoadOrStore(broker, &drive{})
	return d.(*drive)
}

func (r *rig) wrapDisk(broker, point string, files vfs.FS) vfs.FS {
	if strings.HasSuffix(point, "-raft") {
		return files
	}
	return meteredFS{files, r.driveOf(broker)}
}

type meteredFS struct {
	vfs.FS
	drive *drive
}

func (m meteredFS) Create(name string) (vfs.File, error)    { return m.open(name, m.FS.Create) }
func (m meteredFS) Open(name string) (vfs.File, error)      { return m.open(name, m.FS.Open) }
func (m meteredFS) OpenWrite(name string) (vfs.File, error) { return m.open(name, m.FS.OpenWrite) }

func (m meteredFS) open(name string, open func(string) (vfs.File, error)) (vfs.File, error) {
	f, err := open(name)
	switch {
	case err != nil:
		return f, err
	case !strings.Contains(name, layout.SegmentsDir):
		return meteredFile{f, m.drive, new(atomic.Int64), new(atomic.Int64)}, nil
	case strings.HasSuffix(name, layout.HealSuffix):
		return meteredFile{f, m.drive, &m.drive.copied, &m.drive.read}, nil
	}
	return meteredFile{f, m.drive, &m.drive.written, &m.drive.read}, nil
}

type meteredFile struct {
	vfs.File
	drive         *drive
	written, read *atomic.Int64
}

func (f meteredFile) Sync() error {
	if hang := f.drive.hang.Load(); hang != nil {
		<-*hang
	}
	return f.File.Sync()
}

func (f meteredFile) WriteAt(b []byte, offset int64) (int, error) {
	f.written.Add(int64(len(b)))
	return f.File.WriteAt(b, offset)
}

func (f meteredFile) ReadAt(b []byte, offset int64) (int, error) {
	f.read.Add(int64(len(b)))
	return f.File.ReadAt(b, offset)
}

// Every other test relies on the meters, and on a load that has the rate that it was given.
func TestMetersShowTheLoad(t *testing.T) {
	for name, o := range map[string]options{"native": {}, "kafka": {kafka: true}} {
		t.Run(name, func(t *testing.T) {
			simulate(t, o, func(r *rig) {
				const period = 10 * time.Second
				l := r.addTopic(topic{name: "t", ranges: 2, keys: 3, rate: 20, interval: 2 * time.Second, members: 1})
				r.Sleep(period / 2)
				l.setRate(40)
				m := r.watch(period)
				expect := func(what string, got series, want float64) {
					if got.sum() < 0.8*want || got.sum() > 1.25*want {
						r.t.Errorf("got %s of %.0f MB, want about %.0f MB in total", what, got, want)
					}
				}
				written := 40 * period.Seconds()
				expect("writes", m.writes, written)
				expect("reads", m.reads, written)
				expect("replica writes", m.replicaWrites, 3*written)
				expect("copies", m.copied, 0)

				l.stop()
				r.timeUntil("the consumer to catch up", time.Second, world.Patience, func() bool {
					return l.delivered.Load() == l.sent.Load()
				})
				if len(r.listSegments("t")) < 2 {
					r.t.Error("got fewer segments than ranges")
				}
			})
		})
	}
}
