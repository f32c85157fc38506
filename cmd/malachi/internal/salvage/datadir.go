package salvage

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
)

// segmentsPerPage is the page size for listing the cluster's segments.
const segmentsPerPage = 1000

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// isDataDir does not rely on the marker, which can be the damaged file.
func isDataDir(dir string) bool { return isDir(filepath.Join(dir, layout.SegmentsDir)) }

// addDataDir adds all replicas of a stopped broker, and what that broker has saved. It keeps the
// directory locked until c is closed.
func (c *content) addDataDir(dir string) error {
	files, err := vfs.NewOS(dir)
	if err != nil {
		return err
	}
	c.opened = append(c.opened, files)
	lock, err := files.Lock("LOCK")
	if errors.Is(err, vfs.ErrLocked) {
		return fmt.Errorf("%w: a broker is using %s: name its directory %q instead",
			storage.ErrDataDirRefused, dir, salvage.DirName)
	} else if err != nil {
		return fmt.Errorf("%s: %w", dir, err)
	}
	c.opened = append(c.opened, lock)

	marker, markerErr := datadir.ReadMarker(files)
	needsReplay, err := layout.NeedsReplay(files)
	if needsReplay && !errors.Is(markerErr, storage.ErrNewerFormat) {
		err = markerErr // without its marker, no broker replays the journal
	}
	if err != nil {
		c.addDamage(dir, fmt.Errorf("%w: the newest records may be missing: %w", exit.ErrCheck, err))
	} else if needsReplay {
		return fmt.Errorf("%w: the newest records of %s are only in its journal: start a broker on it once, which "+
			"writes them to the segment files even if the cluster then refuses it", storage.ErrDataDirRefused, dir)
	}
	if markerErr == nil {
		c.brokers = append(c.brokers, marker.Broker)
	}
	if err := c.addMetadataCopy(files); err != nil {
		c.addDamage(dir, fmt.Errorf("%w: the settings and schemas are not restored: %w", exit.ErrCheck, err))
	}
	err = layout.Walk(files, func(id storage.SegmentID) {
		path := filepath.Join(dir, layout.FileName(id))
		if h, err := readHeader(path); err != nil {
			c.addDamage(path, err)
		} else if h.Topic != transaction.StagingTopic { // that topic also has aborted records
			c.segments[h.Topic] = append(c.segments[h.Topic], segmentFile{path: path, header: h, dataDir: files})
		}
	})
	if err != nil {
		return fmt.Errorf("%s: %w", dir, err)
	}
	if saved := filepath.Join(dir, salvage.DirName); isDir(saved) {
		return c.addSalvageDir(saved)
	}
	return nil
}

// addMetadataCopy adds the policies, topics and schemas of a cluster's only broker.
func (c *content) addMetadataCopy(files vfs.FS) error {
	if _, err := files.Stat(recovery.CopyFile); vfs.IsNotExist(err) {
		return nil
	}
	saved, err := recovery.LoadCopy(files)
	if err != nil {
		return err
	}
	c.addPolicies(admin.ListPoliciesOf(saved.Root))
	for _, view := range saved.Vnodes {
		c.addTopics(admin.ListTopicsOf(view))
		if view.Schemas().Version() > 0 {
			c.schemas = append(c.schemas, view.Schemas())
		}
	}
	return nil
}

func (c *content) addDamage(path string, err error) {
	c.damage = errors.Join(c.damage, fmt.Errorf("%s: %w", path, err))
}

// scanReplica yields the batches of a file in a data directory, which can end with a footer or with
// preallocated space.
func (s segmentFile) scanReplica(yield func(*batch.Header, []byte) error) error {
	return layout.Dump(s.dataDir, s.header.ID, func(p layout.Piece) error {
		if p.Batch == nil {
			return nil
		}
		return yield(p.Batch, p.Data)
	})
}

// selectMissing limits a topic's files from data directories to the records that the cluster lacks.
func (j *job) selectMissing(ctx context.Context, topic string) error {
	files := j.segments[topic]
	if !slices.ContainsFunc(files, func(f segmentFile) bool { return f.dataDir != nil }) {
		return nil
	}
	known, err := j.readInventory(ctx, topic)
	if err != nil {
		return err
	}
	// The segments of a topic that was created again were never in the directory.
	isSameTopic := slices.ContainsFunc(files, func(f segmentFile) bool {
		return f.header.ID.Range.Topic.String() == known.uid
	})
	if commands := known.listResolutions(topic, j.brokers); isSameTopic && len(commands) > 0 && !j.withChangedKeys {
		terminal.Say(j.std.Out, "topic %s: decommission the old broker, and declare its segments lost:", topic)
		for _, command := range commands {
			terminal.Say(j.std.Out, "  %s", command)
		}
		return fmt.Errorf("it cannot be searched for keys that have changed: run the commands above, "+
			"and repeat this command: %w", storage.ErrConflict)
	}
	hasOtherUID := func(f segmentFile) bool { return f.header.ID.Range.Topic.String() != known.uid }
	if known.uid != "" && slices.ContainsFunc(files, hasOtherUID) {
		terminal.Say(j.std.Out, "topic %s has a new UID, so all records of the earlier topic count as missing. If it "+
			"was undeleted or restored, the copy repeats records, including deleted ones", topic)
	}
	j.segments[topic] = nil
	for _, f := range files {
		isMissing := true
		if f.dataDir != nil {
			f.from, isMissing = known.findMissing(f.header.ID, f.header.Base, j.brokers)
		}
		if isMissing {
			j.segments[topic] = append(j.segments[topic], f)
		}
	}
	return nil
}

// inventory holds a topic's ranges and segments in the cluster, by ID.
type inventory struct {
	uid      string
	ranges   map[string]*v1.Range
	segments map[string]*v1.Segment
	last     map[string]*v1.Segment // by range
	losses   []*v1.Segment          // the segments with LostFrom
}

func newInventory() inventory {
	return inventory{ranges: map[string]*v1.Range{}, segments: map[string]*v1.Segment{}, last: map[string]*v1.Segment{}}
}

// readInventory returns an empty inventory if the topic does not exist.
func (j *job) readInventory(ctx context.Context, topic string) (inventory, error) {
	known := newInventory()
	described, err := session.Call(ctx, j.session, "describe topic", j.session.Admin().DescribeTopic,
		&v1.DescribeTopicRequest{Name: topic})
	if exit.Code(err) == exit.NotFound {
		return known, nil
	} else if err != nil {
		return known, err
	}
	known.uid = described.GetTopic().GetUid()
	for _, r := range described.GetRanges() {
		known.ranges[r.GetId()] = r
	}
	req := &v1.ListSegmentsRequest{Topic: topic, Page: &v1.PageRequest{PageSize: segmentsPerPage}}
	for page, err := range session.Pages(ctx, j.session, "list segments", j.session.Admin().ListSegments, req) {
		if err != nil {
			return known, err
		}
		for _, seg := range page.GetSegments() {
			known.add(seg)
		}
	}
	return known, nil
}

// add takes the segments of each range in their order.
func (known *inventory) add(seg *v1.Segment) {
	known.segments[seg.GetId()] = seg
	known.last[seg.GetRange()] = seg
	if seg.LostFrom != nil {
		known.losses = append(known.losses, seg)
	}
}

// findMissing returns the offset from which the cluster lacks the records of a replica, if it lacks
// any. The stopped brokers are those whose data directories are being read.
func (known *inventory) findMissing(
	id storage.SegmentID, base storage.Offset, stopped []string,
) (from storage.Offset, isMissing bool) {
	r, seg := known.ranges[id.Range.String()], known.segments[id.String()]
	retained := max(base, storage.Offset(r.GetStart())) // trimmed and expired records stay deleted
	switch {
	case seg == nil && uint64(base) >= r.GetSealedEnd():
		return retained, true // the metadata was recovered or restored without the segment
	case seg == nil: // compaction or retention can have removed it
		for _, lost := range known.losses { // compaction keeps a lost tail, under the ID of an earlier segment
			if lost.GetRange() == id.Range.String() && lost.GetBase() <= uint64(base) && uint64(base) < lost.GetEnd() {
				return max(retained, storage.Offset(lost.GetLostFrom())), true
			}
		}
	case seg.LostFrom != nil:
		return max(retained, storage.Offset(seg.GetLostFrom())), true
	case isOnlyOn(seg, stopped):
		return retained, true
	}
	// A cluster recovery ends each range with a loss, which covers all that it has left out.
	last := known.last[id.Range.String()]
	if r.GetState() != v1.Range_SEALED || last == nil || last.LostFrom == nil {
		return 0, false
	}
	reachesLoss := max(uint64(base), seg.GetEnd()) >= last.GetLostFrom()
	return max(retained, storage.Offset(last.GetLostFrom())), reachesLoss
}

// isOnlyOn reports whether a segment may have records of which only some brokers have a copy.
func isOnlyOn(seg *v1.Segment, brokers []string) bool {
	isOther := func(broker string) bool { return !slices.Contains(brokers, broker) }
	hasOtherCopy := seg.GetObject() != nil || slices.ContainsFunc(seg.GetReplicas(), isOther)
	return !hasOtherCopy && seg.GetState() != v1.Segment_ABANDONED
}

// listResolutions returns the commands that make a topic readable without the stopped brokers.
func (known *inventory) listResolutions(topic string, stopped []string) (commands []string) {
	for _, id := range slices.Sorted(maps.Keys(known.segments)) {
		seg, command := known.segments[id], "malachi segment resolve "+topic+" "+id
		switch {
		case seg.LostFrom != nil || !isOnlyOn(seg, stopped):
		case seg.GetState() == v1.Segment_OPEN:
			commands = append(commands, command+" --give-up")
		case seg.GetEnd() > max(seg.GetBase(), known.ranges[seg.GetRange()].GetStart()):
			commands = append(commands, fmt.Sprint(command, " --lost-from ", seg.GetBase()))
		}
	}
	return commands
}
