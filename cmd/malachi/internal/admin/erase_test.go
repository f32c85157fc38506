package admin

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestErasureChangesNothingIfAnOlderBrokerWouldIgnoreAnOption(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	broker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var req v1.EraseKeyRequest
		body, _ := io.ReadAll(r.Body)
		if strings.HasSuffix(r.URL.Path, "/EraseKey") && (proto.Unmarshal(body, &req) != nil || !req.GetDryRun()) {
			t.Errorf("got the request %v, want only dry runs", &req)
		}
		w.Header().Set("Content-Type", "application/proto")
	}))
	defer broker.Close()
	t.Setenv("MALACHI_SERVER", broker.URL)
	for _, option := range []string{"--scan", "--key-type=Customer", "--marker-retention=1h"} {
		cmd := newTopicErase(terminal.Streams{Err: io.Discard})
		cmd.SetArgs([]string{"t", "--key", "anna", "--yes", option})
		if err := cmd.ExecuteContext(t.Context()); !errors.Is(err, errOldBroker) {
			t.Errorf("%s: got %v, want %v", option, err, errOldBroker)
		}
	}
}

func TestReusedErasureIDIsDetected(t *testing.T) {
	requested := func(at *timestamppb.Timestamp) *v1.GetCompactionResponse {
		return &v1.GetCompactionResponse{Erasures: []*v1.Erasure{{Id: 1, RequestTime: at}}}
	}
	own, other := requested(&timestamppb.Timestamp{Seconds: 1}), requested(&timestamppb.Timestamp{Seconds: 2})
	if !isOtherErasure(own, other) {
		t.Error("a later erasure is taken for the awaited one")
	}
	forgotten := requested(nil)
	if isOtherErasure(nil, own) || isOtherErasure(own, own) || isOtherErasure(own, forgotten) {
		t.Error("the awaited erasure is taken for another")
	}
}

func TestErasureThatHasMissedABucketIsNoSuccess(t *testing.T) {
	for unreached, want := range []error{nil, exit.ErrPartly} {
		e := &v1.Erasure{State: v1.Erasure_COMPLETE, UnreachedBuckets: uint32(unreached)}
		if err := checkReached(&v1.GetCompactionResponse{Erasures: []*v1.Erasure{e}}); !errors.Is(err, want) {
			t.Errorf("with %d unreached buckets: %v", unreached, err)
		}
	}
}
