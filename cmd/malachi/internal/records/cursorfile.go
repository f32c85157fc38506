package records

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// saveInterval is the interval between cursor saves, which bounds redelivery after a crash.
const saveInterval = time.Second

// shortestCursor is a lower bound on the length of a whole topic's cursor.
const shortestCursor = 20

// cursorFile stores one "TOPIC CURSOR" line per topic.
type cursorFile struct {
	path string

	mu sync.Mutex
	at map[string]string
}

// openCursorFile reads or creates the file. An empty path returns nil, on which all methods are
// no-ops.
func openCursorFile(path string) (*cursorFile, error) {
	if path == "" {
		return nil, nil
	}
	if target, err := filepath.EvalSymlinks(path); err == nil { // replace the target, not the link
		path = target
	}
	at, err := readCursors(path)
	if err != nil {
		return nil, err
	}
	if err := writeCursors(path, at); err != nil { // fail before consuming if it is not writable
		return nil, err
	}
	return &cursorFile{path: path, at: at}, nil
}

func writeCursors(path string, at map[string]string) error {
	var text strings.Builder
	for _, topic := range slices.Sorted(maps.Keys(at)) {
		fmt.Fprintf(&text, "%s %s\n", topic, at[topic])
	}
	if err := files.Replace(path, text.String()); err != nil {
		return fmt.Errorf("write cursors: %w", err)
	}
	return nil
}

func readCursors(path string) (map[string]string, error) {
	at := map[string]string{}
	b, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read cursors: %w", err)
	}
	for line := range strings.Lines(strings.TrimPrefix(string(b), "\ufeff")) {
		words := strings.Fields(line)
		if len(words) == 0 {
			continue
		}
		// Do not overwrite an unrelated file.
		if len(words) != 2 || (len(words[1]) < shortestCursor && !isOffset(words[1])) {
			return nil, exit.Usage("--cursor-file %s holds %.40q: want a topic, a space and a cursor, "+
				"as this option writes them", path, line)
		}
		at[words[0]] = words[1]
	}
	return at, nil
}

// startPosition returns the topic's saved cursor, or fallback if there is none.
func (c *cursorFile) startPosition(topic string, fallback client.Start) client.Start {
	if c == nil || c.at[topic] == "" {
		return fallback
	}
	return client.Cursor(c.at[topic])
}

// explainBadCursor adds advice if the broker refused a cursor from the file, which --from cannot
// override.
func (c *cursorFile) explainBadCursor(topic string, err error) error {
	if c == nil || c.at[topic] == "" {
		return err
	}
	if e, ok := errors.AsType[*client.Error](err); !ok ||
		(e.Reason != v1.Reason_INVALID_CURSOR && e.Reason != v1.Reason_BEYOND_END) {
		return err
	}
	return exit.Advise(err, fmt.Sprintf("the cursor is from %s: to start over, remove the line for %s, or the file",
		c.path, topic))
}

// save atomically updates a topic's cursor.
func (c *cursorFile) save(topic, cursor string) error {
	if c == nil || cursor == "" {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	all, err := readCursors(c.path) // another process may have updated other topics
	if err != nil {
		return err
	}
	all[topic] = cursor
	return writeCursors(c.path, all)
}

// serverCursor converts a consumer's position inside a page, which only the SDK understands, to a
// cursor that the API accepts. If the broker is unreachable it returns the SDK's form.
func serverCursor(ctx context.Context, c *client.Client, topic string, consumer *client.Consumer) string {
	at := consumer.Cursor()
	if at == consumer.CursorAtPage() {
		return at
	}
	start := client.Cursor(at)
	r, err := c.Consume(topic, client.ConsumeConfig{From: start, Until: start}) // an empty read
	if err != nil {
		return at
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), degradedReadTimeout)
	defer cancel()
	for _, err := range r.Records(ctx) {
		if err != nil {
			return at
		}
	}
	return r.CursorAtPage()
}
