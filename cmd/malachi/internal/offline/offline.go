// Package offline implements the commands that need no running broker: inspecting and repairing
// segment files, recovering from a lost quorum, and checking a machine or bucket.
//
// Commands lock the data directory, so that no broker starts while they use it.
package offline

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// lockedDataDir is the data directory of a stopped broker.
type lockedDataDir struct {
	machine.Root
	path   string
	lock   io.Closer
	marker datadir.Marker
}

// openDataDir opens and locks an existing data directory. It returns exit.ErrNothingHere if the
// path is not one, and storage.ErrDataDirRefused if it is in use, has a newer format or has a
// corrupt marker.
func openDataDir(dir string) (*lockedDataDir, error) { return openDataDirOn(machine.OSDisks{}, dir) }

func openDataDirOn(disks machine.Disks, dir string) (_ *lockedDataDir, err error) {
	if dir == "" {
		return nil, exit.Usage("--data is required")
	}
	st, err := disks.Stat(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist), err == nil && !st.IsDir():
		return nil, fmt.Errorf("%s is not a directory: %w", dir, exit.ErrNothingHere)
	case err != nil:
		return nil, fmt.Errorf("open data directory: %w", err)
	}
	marker, err := disks.ReadFile(filepath.Join(dir, "MALACHI"))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s is not a data directory (it has no MALACHI file): %w", dir, exit.ErrNothingHere)
	}
	if err != nil {
		return nil, fmt.Errorf("open data directory: %w", err)
	}
	f := &lockedDataDir{path: dir}
	if f.marker, err = datadir.Parse(marker); err != nil {
		return nil, fmt.Errorf("data directory %s: %w", dir, err)
	}
	if f.Root, err = disks.OpenRoot(dir); err != nil {
		return nil, fmt.Errorf("open data directory: %w", err)
	}
	if f.lock, err = f.Lock("LOCK"); err != nil {
		if errors.Is(err, vfs.ErrLocked) {
			err = fmt.Errorf("%w: a broker is using it; stop it first", storage.ErrDataDirRefused)
		}
		return nil, errors.Join(fmt.Errorf("%s: %w", dir, err), f.Close())
	}
	return f, nil
}

// release unlocks and closes the directory, and joins any errors with err.
func (f *lockedDataDir) release(err error) error { return errors.Join(err, f.lock.Close(), f.Close()) }

// dataFlag adds --data.
func dataFlag(cmd *cobra.Command, data *string) {
	cmd.Flags().Var(flags.Path(data, ""), "data", "data directory `DIR` of a stopped broker (required)")
}

// ListDataDir lists the segment files of one topic, or of all.
func ListDataDir(dir, topic string) (_ *v1.ListSegmentsResponse, err error) {
	f, err := openDataDir(dir)
	if err != nil {
		return nil, err
	}
	defer func() { err = f.release(err) }()
	all := &v1.ListSegmentsResponse{}
	if err := f.collectSegments("segments", topic, all); err != nil {
		return nil, err
	}
	if len(all.GetSegments()) == 0 {
		return nil, fmt.Errorf("%s has no segment file%s: %w",
			dir, map[bool]string{true: " of topic " + topic}[topic != ""], exit.ErrNothingHere)
	}
	return all, nil
}

func (f *lockedDataDir) collectSegments(dir, topic string, all *v1.ListSegmentsResponse) error {
	entries, err := f.List(dir)
	if vfs.IsNotExist(err) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("list %s: %w", dir, err)
	}
	for _, e := range entries {
		name := path.Join(dir, e.Name)
		if e.Dir {
			err = f.collectSegments(name, topic, all)
		} else if path.Ext(name) == ".seg" {
			err = f.appendSegment(name, topic, all)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (f *lockedDataDir) appendSegment(name, topic string, all *v1.ListSegmentsResponse) (err error) {
	file, err := f.Open(name)
	if err != nil {
		return fmt.Errorf("open %s: %w", name, err)
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	h, raw, err := segment.ReadHeader(file)
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if topic != "" && h.Topic != topic {
		return nil
	}
	s := &v1.Segment{
		Id:         h.ID.String(),
		Range:      h.ID.Range.String(),
		State:      v1.Segment_OPEN,
		Base:       uint64(h.Base),
		CreateTime: timestamppb.New(toTime(h.CreateTime)),
	}
	size, err := file.Size()
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if t, err := segment.ReadFooter(file, size, int64(len(raw))); err == nil {
		end, bytes := uint64(t.End), uint64(t.Pos)
		s.State, s.End, s.Bytes, s.Digest = v1.Segment_SEALED, &end, &bytes, fmt.Sprintf("%016x", uint64(t.Digest))
	}
	all.Segments = append(all.Segments, s)
	return nil
}

func toTime(t storage.Time) time.Time { return time.Unix(0, int64(t)) }

// showFileProgress returns a callback that shows a verification's progress on a terminal, and a
// function that erases it.
func showFileProgress(std terminal.Streams) (each func(string, layout.Report), done func()) {
	if !terminal.Is(std.Err) {
		return nil, func() {}
	}
	each = func(_ string, r layout.Report) {
		fmt.Fprintf(std.Err, "%s%d files, %d bytes", terminal.ClearLine, r.Files, r.Bytes)
	}
	return each, func() { fmt.Fprint(std.Err, terminal.ClearLine) }
}

// reportDamage prints each damaged file, and returns an error that counts them.
func reportDamage(std terminal.Streams, data string, all []*layout.FileDamage) error {
	for _, d := range all {
		terminal.Say(std.Err, "%s", exit.Message(verifyError(data, d)))
	}
	return fmt.Errorf("%w: %s above", exit.ErrCheck, terminal.Count(len(all), "damaged file"))
}

func emptyError(data string) error {
	return fmt.Errorf("%s has neither a journal nor a segment file: %w", data, exit.ErrNothingHere)
}

// verifyError adds exit.ErrCheck and the full file path to a corruption error.
func verifyError(data string, err error) error {
	if d, ok := errors.AsType[*layout.FileDamage](err); ok {
		return fmt.Errorf("%s is damaged at byte %d: %w: %w",
			filepath.Join(data, filepath.FromSlash(d.Path)), d.Pos, exit.ErrCheck, d.Reason)
	}
	return err
}

func showReport(std terminal.Streams, format string, r layout.Report) error {
	if format == "table" {
		return terminal.ShowTable(std.Out, func(row func(...any)) {
			row("FILES", "OPEN", "SEALED", "BATCHES", "OFFSETS", "BYTES", "JOURNAL ENTRIES")
			row(r.Files, r.Live, r.Sealed, r.Batches, r.Records, r.Bytes, r.JournalEntries)
		})
	}
	b, err := json.Marshal(map[string]any{
		"files":          r.Files,
		"open":           r.Live,
		"sealed":         r.Sealed,
		"batches":        r.Batches,
		"offsets":        r.Records,
		"bytes":          r.Bytes,
		"journalEntries": r.JournalEntries,
	})
	if err != nil {
		return fmt.Errorf("encode report: %w", err)
	}
	return terminal.ShowJSON(std.Out, format, b)
}

// NewSegmentRebuild returns the segment rebuild-index command.
func NewSegmentRebuild(std terminal.Streams) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:   "rebuild-index [SEGMENT]",
		Short: "Rebuild the indexes of sealed segments",
		Long: `Rebuild the footer, which holds the index, of a sealed segment file from its
batches. The result is identical to the original. Without SEGMENT, verify the
whole data directory and rebuild every damaged footer.

Intact files, open segments and files with a damaged batch are not changed. Exit
code 8 means that damage remains, and 78 that a broker is using the directory.`,
		Example: "  malachi segment rebuild-index --data malachi-data",
		Args:    flags.ArgsBetween(0, 1),
	}
	dataFlag(cmd, &data)
	cmd.RunE = func(_ *cobra.Command, args []string) (err error) {
		if len(args) == 0 {
			return rebuildDataDir(std, data)
		}
		id, err := ParseSegmentID(args[0])
		if err != nil {
			return err
		}
		f, err := openDataDir(data)
		if err != nil {
			return err
		}
		defer func() { err = f.release(err) }()
		done, err := layout.RebuildIndex(f, id)
		switch {
		case err != nil:
			return offlineError(data, err)
		case done:
			terminal.Say(std.Err, "rebuilt the index of %s", id)
		default:
			terminal.Say(std.Err, "%s is intact; nothing was written", id)
		}
		return nil
	}
	return cmd
}

// rebuildDataDir rebuilds every damaged index in a data directory.
func rebuildDataDir(std terminal.Streams, data string) (err error) {
	f, err := openDataDir(data)
	if err != nil {
		return err
	}
	defer func() { err = f.release(err) }()
	each, done := showFileProgress(std)
	rebuilt, r, err := layout.RebuildIndexes(f, each)
	done()
	for _, id := range rebuilt {
		terminal.Say(std.Err, "rebuilt the index of %s", id)
	}
	switch {
	case err != nil:
		return verifyError(data, err)
	case len(r.Damage) > 0:
		return reportDamage(std, data, r.Damage)
	case r.Nothing:
		return emptyError(data)
	}
	terminal.Say(std.Err, "checked %s, rebuilt %d", terminal.Count(r.Sealed, "sealed segment"), len(rebuilt))
	return nil
}

func offlineError(data string, err error) error {
	switch {
	case errors.Is(err, storage.ErrUnknownSegment):
		return fmt.Errorf("%w: %w", err, exit.ErrNothingHere)
	case errors.Is(err, storage.ErrConflict):
		return fmt.Errorf("%w: an open segment has no index on disk yet", err)
	}
	return verifyError(data, err)
}

// NewSegmentDump returns the segment dump command.
func NewSegmentDump(std terminal.Streams) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:   "dump SEGMENT",
		Short: "Print the structure of a segment file",
		Long: `Print the header, intact batches and footer of a segment file, without the
records. Exit code 8 means that the dump stopped at damaged data.`,
		Example: "  malachi segment dump 5f…/0000000000000000-1/0 --data malachi-data",
		Args:    flags.OneArg("segment"),
	}
	dataFlag(cmd, &data)
	out := flags.Output(cmd, "output format; json prints one object per line", "text", "json")
	cmd.RunE = func(_ *cobra.Command, args []string) (err error) {
		id, err := ParseSegmentID(args[0])
		if err != nil {
			return err
		}
		f, err := openDataDir(data)
		if err != nil {
			return err
		}
		defer func() { err = f.release(err) }()
		err = layout.Dump(f, id, func(p layout.Piece) error { return showPiece(std.Out, out.Value, p) })
		if err != nil {
			return offlineError(data, err)
		}
		return nil
	}
	return cmd
}

// field is one named value of a piece.
type field struct {
	name  string
	value any
}

func showPiece(w io.Writer, format string, p layout.Piece) error {
	kind, fields := pieceFields(p)
	var line strings.Builder
	if format == "json" {
		m := map[string]any{"part": kind, "pos": p.Pos}
		for _, f := range fields {
			m[f.name] = f.value
		}
		b, err := json.Marshal(m)
		if err != nil {
			return fmt.Errorf("encode part: %w", err)
		}
		line.Write(b)
	} else {
		fmt.Fprintf(&line, "%10d %-6s", p.Pos, kind)
		for _, f := range fields {
			fmt.Fprintf(&line, " %s=%s", f.name, terminal.Cell(f.value))
		}
	}
	line.WriteByte('\n')
	if _, err := io.WriteString(w, line.String()); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

func pieceFields(p layout.Piece) (kind string, fields []field) {
	stamp := func(t storage.Time) string { return toTime(t).UTC().Format(time.RFC3339Nano) }
	switch {
	case p.Header != nil:
		h := p.Header
		var parents []string
		for _, l := range h.Lineage {
			parents = append(parents, fmt.Sprintf("%s@%d", l.Range, l.End))
		}
		return "header", []field{
			{"segment", h.ID.String()},
			{"topic", h.Topic},
			{"slice", h.Slice.String()},
			{"base", h.Base},
			{"created", stamp(h.CreateTime)},
			{"parents", strings.Join(parents, ",")},
			{"producerTableBytes", len(h.Table)},
		}
	case p.Batch != nil:
		b := p.Batch
		return "batch", []field{
			{"base", b.Base},
			{"end", b.End()},
			{"kind", b.Kind.String()},
			{"codec", b.Codec.String()},
			{"bytes", b.Size()},
			{"plainBytes", b.PlainBytes},
			{"slice", b.Slice.String()},
			{"appended", stamp(b.AppendTime)},
			{"producer", b.Producer.String()},
			{"epoch", b.Epoch},
			{"sequence", b.Sequence},
		}
	}
	t := p.Footer
	return "footer", []field{
		{"end", t.End},
		{"batches", t.Batches},
		{"records", t.DataRecords},
		{"digest", fmt.Sprintf("%016x", uint64(t.Digest))},
		{"firstAppend", stamp(t.FirstAppend)},
		{"lastAppend", stamp(t.LastAppend)},
		{"indexEntries", len(t.Index)},
	}
}

// ParseSegmentID parses a segment ID argument, and returns a usage error if it is malformed.
func ParseSegmentID(s string) (storage.SegmentID, error) {
	id, err := storage.ParseSegmentID(s)
	if err != nil {
		return id, exit.Usage("segment %.100q: want an ID from malachi segment list", s)
	}
	return id, nil
}
