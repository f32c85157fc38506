package salvage

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"math/bits"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/tiering/manifest"
)

// content is what some salvage directories and data directories hold.
type content struct {
	policies  map[string]*v1.Policy
	topics    map[string]*v1.Topic
	userFiles []string
	schemas   []*registry.Table
	segments  map[string][]segmentFile // by topic name

	// These fields are for data directories.
	brokers []string
	damage  error
	opened  []io.Closer
}

// segmentFile is a saved replica. The cluster lacks its records from an offset on.
type segmentFile struct {
	path   string
	header segment.Header
	from   storage.Offset
	// dataDir is set if the file is still in its place in a data directory.
	dataDir vfs.FS
}

// findPartition returns the file's partition, if its range is one of count partitions.
func (s segmentFile) findPartition(count int32) (number int32, ok bool) {
	number = int32(bits.Reverse64(uint64(s.header.Slice.First())))
	return number, number >= 0 && number < count && s.header.Slice == partition.SliceOf(number, int(count))
}

func newContent() *content {
	return &content{
		policies: map[string]*v1.Policy{}, topics: map[string]*v1.Topic{}, segments: map[string][]segmentFile{},
	}
}

func (c *content) close() {
	for _, opened := range slices.Backward(c.opened) {
		_ = opened.Close() // it was only read
	}
}

// addDirs reads the metadata and the segment headers. It ignores unknown files.
func (c *content) addDirs(dirs []string) error {
	for _, dir := range dirs {
		add := c.addSalvageDir
		if isDataDir(dir) {
			add = c.addDataDir
		}
		if err := add(dir); err != nil {
			return err
		}
	}
	if len(c.policies)+len(c.topics)+len(c.userFiles)+len(c.schemas)+len(c.segments) == 0 && c.damage == nil {
		return fmt.Errorf("%s has nothing to restore: name the directory that malachi cluster status shows: %w",
			strings.Join(dirs, ", "), exit.ErrNothingHere)
	}
	return nil
}

func (c *content) addSalvageDir(dir string) error {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s is not a directory: %w", dir, exit.ErrNothingHere)
	} else if err != nil {
		return fmt.Errorf("read the salvage directory: %w", err)
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if err := c.addFile(path); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
	}
	return nil
}

func (c *content) addFile(path string) error {
	name := filepath.Base(path)
	if from, ok := salvage.ParseSegmentFile(name); ok {
		return c.addSegment(path, from)
	}
	extension := filepath.Ext(name)
	if extension != ".json" && extension != salvage.SchemasSuffix {
		return nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return errors.Unwrap(err) // the caller names the file
	}
	var policies v1.ListPoliciesResponse
	var topics v1.ListTopicsResponse
	var users v1.ListUsersResponse
	switch {
	case extension == salvage.SchemasSuffix:
		var t *registry.Table
		t, err = manifest.DecodeSchemas(text)
		c.schemas = append(c.schemas, t)
	case strings.HasPrefix(name, salvage.PoliciesFile):
		err = protojson.Unmarshal(text, &policies)
	case strings.HasPrefix(name, salvage.TopicsFile):
		err = protojson.Unmarshal(text, &topics)
	case strings.HasPrefix(name, salvage.UsersFile):
		err = protojson.Unmarshal(text, &users)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", exit.ErrCheck, err)
	}
	c.addPolicies(&policies)
	c.addTopics(&topics)
	if len(users.GetUsers()) > 0 {
		c.userFiles = append(c.userFiles, path)
	}
	return nil
}

// addPolicies keeps the newest version of each policy.
func (c *content) addPolicies(policies *v1.ListPoliciesResponse) {
	for _, p := range policies.GetPolicies() {
		if p.GetVersion() >= c.policies[p.GetName()].GetVersion() {
			c.policies[p.GetName()] = p
		}
	}
}

// addTopics keeps the newest version of each topic.
func (c *content) addTopics(topics *v1.ListTopicsResponse) {
	for _, t := range topics.GetTopics() {
		old := c.topics[t.GetName()]
		if cmp.Or(t.GetCreateTime().AsTime().Compare(old.GetCreateTime().AsTime()),
			cmp.Compare(t.GetMetaVersion(), old.GetMetaVersion())) >= 0 {
			c.topics[t.GetName()] = t
		}
	}
}

func (c *content) addSegment(path string, from storage.Offset) error {
	h, err := readHeader(path)
	if err != nil {
		return err
	}
	c.segments[h.Topic] = append(c.segments[h.Topic], segmentFile{path: path, header: h, from: from})
	return nil
}

func readHeader(path string) (segment.Header, error) {
	f, err := os.Open(path)
	if err != nil {
		return segment.Header{}, errors.Unwrap(err) // the caller names the file
	}
	defer func() { _ = f.Close() }() // it is only read
	h, _, err := segment.ReadHeader(f)
	if err != nil {
		return h, fmt.Errorf("%w: %w", exit.ErrCheck, err)
	}
	return h, nil
}

// savedRecord is valid only until the next one is read.
type savedRecord struct {
	batch.Record
	appended storage.Time
}

// readRecords yields each record of one topic's files once, although several brokers may have saved
// it. Older ranges come first, which keeps the order of each key. It continues after a damaged
// file, and returns the damage separately.
func readRecords(files []segmentFile, yield func(segmentFile, *savedRecord) error) (damage, err error) {
	created := map[storage.RangeID]storage.Time{}
	for _, f := range files {
		if at, seen := created[f.header.ID.Range]; !seen || f.header.CreateTime < at {
			created[f.header.ID.Range] = f.header.CreateTime
		}
	}
	slices.SortFunc(files, func(a, b segmentFile) int {
		return cmp.Or(cmp.Compare(created[a.header.ID.Range], created[b.header.ID.Range]), cmp.Compare(a.from, b.from))
	})
	next := map[storage.RangeID]storage.Offset{}
	for _, f := range files {
		id := f.header.ID.Range
		readErr := f.scan(func(at storage.Offset, r *savedRecord) error {
			if at >= max(f.from, next[id]) {
				next[id] = at + 1
				err = yield(f, r)
			}
			return err
		})
		if err != nil {
			return damage, err
		}
		if readErr != nil {
			damage = errors.Join(damage, fmt.Errorf("%s: %w", f.path, readErr))
		}
	}
	return damage, nil
}

func (s segmentFile) scanBatches(yield func(*batch.Header, []byte) error) error {
	if s.dataDir != nil {
		return s.scanReplica(yield)
	}
	f, err := os.Open(s.path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }() // it is only read
	info, err := f.Stat()
	if err != nil {
		return err
	}
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return err
	}
	tally := segment.NewSummary(h, len(raw))
	return segment.Scan(f, &tally, info.Size(), yield)
}

func (s segmentFile) scan(yield func(storage.Offset, *savedRecord) error) error {
	var decoder batch.Decoder
	return s.scanBatches(func(b *batch.Header, data []byte) error {
		if b.Kind == batch.KindControl || b.Kind == batch.KindLost {
			return nil
		}
		if _, err := decoder.Open(data); err != nil {
			return err
		}
		for r := (savedRecord{}); decoder.Next(&r.Record); {
			r.appended = decoder.AppendTime()
			if err := yield(decoder.Offset(), &r); err != nil {
				return err
			}
		}
		return decoder.Err()
	})
}

// erasures collects what the saved records erase.
type erasures struct {
	keys     map[string]bool // true means that the key was written again
	possible int             // see mayBeEraseMarker
}

func newErasures() *erasures { return &erasures{keys: map[string]bool{}} }

func (e *erasures) observe(r *batch.Record) {
	if _, erased := e.keys[string(r.Key)]; r.Erase || (erased && r.Key != nil) {
		e.keys[string(r.Key)] = !r.Tombstone
	} else if mayBeEraseMarker(r) {
		e.possible++
	}
}

// mayBeEraseMarker reports whether r looks like the marker of a key whose schema is in a header.
// Such a marker lacks the flag Erase, so it cannot be told from a producer's tombstone.
func mayBeEraseMarker(r *batch.Record) bool {
	return r.Tombstone && len(r.Headers) == 1 && string(r.Headers[0].Key) == schema.KeyHeader
}

// advise returns the commands that repeat the erasures after a copy to topic. It only warns of a
// key that was written again, because its new records would be erased too.
func (e *erasures) advise(topic string) (commands, warnings []string) {
	for _, key := range slices.Sorted(maps.Keys(e.keys)) {
		flag := "--key-base64=" + base64.StdEncoding.EncodeToString([]byte(key))
		if e.keys[key] {
			warnings = append(warnings, fmt.Sprintf("topic %s: a key was erased and written again, "+
				"and its erased records may be back (%s)", topic, flag))
		} else {
			commands = append(commands, "malachi topic erase "+topic+" "+flag)
		}
	}
	if e.possible > 0 {
		warnings = append(warnings, fmt.Sprintf("topic %s: %d of its tombstones may belong to erasures that the "+
			"recovery has lost: repeat the recent erasures of keys whose schema is in a header", topic, e.possible))
	}
	return commands, warnings
}

// copyRecord copies a record out of the decoder's buffers.
func copyRecord(r *batch.Record) client.Record {
	out := client.Record{
		Key:       slices.Clone(r.Key),
		Value:     slices.Clone(r.Value),
		Time:      time.Unix(0, int64(r.Time)),
		Tombstone: r.Tombstone,
	}
	for _, h := range r.Headers {
		header := client.Header{Key: string(h.Key), Value: append([]byte{}, h.Value...)}
		if h.Null {
			header.Value, out.NullHeaders = nil, true
		}
		out.Headers = append(out.Headers, header)
	}
	return out
}
