package rpc

import (
	"context"
	"encoding/json"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

func TestEventDataIsOneLineForEveryLineReader(t *testing.T) {
	const breaks = "\u0085\u2028\u2029"
	const want = "Åsa \\" + breaks + " Müller" + breaks
	escaped := escapeLineBreaks([]byte(`"` + strings.ReplaceAll(want, `\`, `\\`) + `"`))
	var got string
	if err := json.Unmarshal(escaped, &got); err != nil || got != want || strings.ContainsAny(string(escaped), breaks) {
		t.Errorf("%q is decoded as %q, want %q: %v", escaped, got, want, err)
	}
}

// observedWriter calls onWrite at the point where a stalled client would block.
type observedWriter struct {
	*httptest.ResponseRecorder
	onWrite func()
}

func (w observedWriter) Write(b []byte) (int, error) {
	w.onWrite()
	return len(b), nil
}

func TestStalledClientHoldsOnlyItsEncodedEvent(t *testing.T) {
	inv.Covers(t, "INV-E3")
	const size = 100_000
	page := &v1.FetchResponse{Cursor: strings.Repeat("c", size)}
	for _, shared := range []*SharedEncoding{nil, {}} {
		memory := admission.New(admission.Config{ResponseBytes: 100 * size}, admission.Deps{})
		ctx := context.WithValue(t.Context(), bodyKey{}, &body{sharedEncoding: shared})
		ctx, ticket, err := memory.Admit(ctx, admission.Call{Limit: storage.LimitRequest, ResponseCost: jsonCost})
		if err != nil || !ticket.ReserveResponse(ticket.CostOf(size)) {
			t.Fatalf("no memory for the page: %v", err)
		}
		var held int64
		w := observedWriter{httptest.NewRecorder(), func() { held = memory.Reserved()["responses"] }}
		if err := (&EventWriter{w: w, ticket: ticket}).Send(ctx, "", "id", page); err != nil {
			t.Fatal(err)
		}
		if held < size || held > 2*size {
			t.Errorf("shared: %t: an event of %d bytes holds %d", shared != nil, size, held)
		}
	}
}
