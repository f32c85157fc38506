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

// saveEvery is how often a command notes how far it is: what it does in between is done again if it is killed.
const saveEvery = time.Second

// shortestCursor is less than any cursor has, in bytes.
const shortestCursor = 20

// cursorFile keeps where the reading of topics goes on: a line for each, with its name, a space and the cursor.
type cursorFile struct {
	path string

	mu sync.Mutex
	at map[string]string
}

// openCursorFile reads the file. One that is not there names no topic. An empty path gives nil, which keeps nothing.
func openCursorFile(path string) (*cursorFile, error) {
	if path == "" {
		return nil, nil
	}
	if target, err := filepath.EvalSymlinks(path); err == nil { // else the link would be replaced, and not what it names
		path = target
	}
	at, err := readCursors(path)
	if err != nil {
		return nil, err
	}
	if err := writeCursors(path, at); err != nil { // better known now than when everything is read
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
		if len(words) != 2 || len(words[1]) < shortestCursor { // another file, which must not be replaced
			return nil, exit.Usage("--cursor-file %s holds %.40q: want a topic, a space and a cursor, as this option writes them", path, line)
		}
		at[words[0]] = words[1]
	}
	return at, nil
}

// startPosition is where to begin with a topic: where the file says, else at otherwise.
func (c *cursorFile) startPosition(topic string, otherwise client.Start) client.Start {
	if c == nil || c.at[topic] == "" {
		return otherwise
	}
	return client.Cursor(c.at[topic])
}

// explainBadCursor says of a topic's cursor that is refused that it came from the file: no other flag helps then.
func (c *cursorFile) explainBadCursor(topic string, err error) error {
	if c == nil || c.at[topic] == "" {
		return err
	}
	if e, ok := errors.AsType[*client.Error](err); !ok || e.Reason != v1.Reason_INVALID_CURSOR && e.Reason != v1.Reason_BEYOND_END {
		return err
	}
	return exit.Advise(err, fmt.Sprintf("the cursor is the one in %s: to begin anew, remove the line of %s there, or the file", c.path, topic))
}

// save notes a topic's cursor. Who reads the file sees it as it was or as it is, also after a crash.
func (c *cursorFile) save(topic, cursor string) error {
	if c == nil || cursor == "" {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	all, err := readCursors(c.path) // another command may keep those of other topics there
	if err != nil {
		return err
	}
	all[topic] = cursor
	return writeCursors(c.path, all)
}

// serverCursor is where a consumer stands, as a server's cursor, which every client takes: within a page the SDK has one that only it reads. Without an
// answer it stays that.
func serverCursor(ctx context.Context, c *client.Client, topic string, of *client.Consumer) string {
	at := of.Cursor()
	if at == of.CursorAtPage() {
		return at
	}
	here := client.Cursor(at)
	r, err := c.Consume(topic, client.ConsumeConfig{From: here, Until: here}) // nothing lies between
	if err != nil {
		return at
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), degradedReadTimeout)
	defer cancel()
	for _, err := range r.Records(ctx) {
		if err != nil {
			return at
		}
		break // a broker of an earlier version knows no end; the page begins at the place all the same
	}
	return r.CursorAtPage()
}
