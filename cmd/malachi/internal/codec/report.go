package codec

import (
	"fmt"
	"sync"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// maxReasons limits the warnings of a command.
const maxReasons = 10

// Report tells the user about keys and values that could not be decoded. It is safe for concurrent
// use, and does nothing if it is nil.
type Report struct {
	// Say prints a line.
	Say func(format string, args ...any)

	mu                sync.Mutex
	reasons           map[string]bool
	bytes, unsearched int
}

// Note counts a record that has kept stored bytes, and prints the reason if it is new.
func (p *Report) Note(r *client.Record) {
	if p == nil || r.Decoded == nil {
		return
	}
	counted := 1
	for _, use := range [...]*client.SchemaUse{r.Decoded.Key, r.Decoded.Value} {
		if use != nil && use.Error != "" {
			p.add(&p.bytes, counted, use.Error)
			counted = 0
		}
	}
}

// AddUnsearched is client.SearchConfig.OnUndecoded.
func (p *Report) AddUnsearched(count int, reason string) {
	if p != nil {
		p.add(&p.unsearched, count, reason)
	}
}

// NoteRejected counts a record as unsearched if a filter has rejected its undecoded value.
func (p *Report) NoteRejected(r *client.Record) {
	if r.Decoded != nil && r.Decoded.Value != nil && r.Decoded.Value.Error != "" {
		p.AddUnsearched(1, r.Decoded.Value.Error)
	}
}

// CheckSearched returns exit.ErrCheck if a search can have missed matches, once all decoding has
// ended.
func (p *Report) CheckSearched() error {
	if p == nil || p.unsearched == 0 {
		return nil
	}
	return fmt.Errorf("the search is incomplete: %w", exit.ErrCheck)
}

func (p *Report) add(total *int, count int, reason string) {
	p.mu.Lock()
	if p.reasons == nil {
		p.reasons = map[string]bool{}
	}
	isNew := !p.reasons[reason] && len(p.reasons) < maxReasons
	*total += count
	if isNew {
		p.reasons[reason] = true
	}
	p.mu.Unlock()
	if isNew {
		p.Say("warning: cannot decode a record, so its bytes are used: %s", reason)
	}
}

// Finish prints the totals, once all decoding has ended.
func (p *Report) Finish() {
	switch {
	case p == nil:
	case p.unsearched > 0: // the broker has also counted those that it returned
		p.Say("could not decode %s; the search compared the stored bytes, and can have missed matches",
			terminal.Count(p.unsearched, "record"))
	case p.bytes > 0:
		p.Say("could not decode %s", terminal.Count(p.bytes, "record"))
	}
}
