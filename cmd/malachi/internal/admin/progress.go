package admin

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	bucketPollInterval = 2 * time.Second
	// bucketNoticeInterval is the least time between two messages about one bucket.
	bucketNoticeInterval = 30 * time.Second
)

// bucketWatch polls the tiering status while a command waits for a bucket.
type bucketWatch struct {
	latest atomic.Pointer[v1.GetTieringStatusResponse]
	stop   func()
}

// watchBuckets reports the buckets that throttle or fail requests, until stop is called. It needs
// the grant to view the cluster, and is silent otherwise. It makes std.Err safe for concurrent use.
func watchBuckets(ctx context.Context, s *session.Session, std *terminal.Streams) *bucketWatch {
	if _, isFile := std.Err.(*os.File); !isFile {
		std.Err = &sharedWriter{w: std.Err}
	}
	ctx, cancel := context.WithCancel(ctx)
	var polling sync.WaitGroup
	w := &bucketWatch{stop: func() {
		cancel()
		polling.Wait()
	}}
	admin, access, out := s.Admin(), s.Access(), std.Err
	polling.Go(func() {
		if pause.For(ctx, bucketPollInterval) != nil {
			return
		}
		// A denial would appear in the audit log, as a grant that the user lacks.
		me, _ := access.WhoAmI(ctx, &v1.WhoAmIRequest{})
		isAllowed := slices.Contains(me.GetPermissions().GetAllowed(), v1.Permissions_VIEW_CLUSTER)
		isAudited := slices.Contains(me.GetPermissions().GetAudited(), v1.Permissions_VIEW_CLUSTER)
		if me.GetMode() > v1.AccessMode_OPEN && (!isAllowed || isAudited) {
			return
		}
		for reported := map[string]time.Time{}; ctx.Err() == nil; _ = pause.For(ctx, bucketPollInterval) {
			st, _ := admin.GetTieringStatus(ctx, &v1.GetTieringStatusRequest{}) // the command reports an outage
			w.latest.Store(st)
			for _, b := range st.GetBuckets() {
				if b.GetFailing() != "" && time.Since(reported[b.GetUrl()]) >= bucketNoticeInterval {
					reported[b.GetUrl()] = time.Now()
					sayAboveProgress(out, "bucket "+b.GetUrl()+": "+b.GetFailing())
				}
			}
		}
	})
	return w
}

// sayAboveProgress prints a line in place of the progress line, which then appears below it.
func sayAboveProgress(w io.Writer, text string) {
	if terminal.Is(w) {
		fmt.Fprint(w, terminal.ClearLine)
	}
	terminal.Say(w, "%s", text)
}

// showElapsed shows a text and the time since the call on a terminal, until stop is called.
func showElapsed(std terminal.Streams, text func() string) (stop func()) {
	began := time.Now()
	return terminal.ShowProgress(std.Err, func() string {
		return fmt.Sprintf("%s, %v", text(), time.Since(began).Round(time.Second))
	})
}

// sharedWriter lets several goroutines write whole lines.
type sharedWriter struct {
	mu sync.Mutex
	w  io.Writer
}

// Write implements io.Writer.
func (s *sharedWriter) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.w.Write(p)
}
