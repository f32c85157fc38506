package ops

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestProfilesAreLocalOnlyByDefault(t *testing.T) {
	for _, c := range []struct {
		from string
		all  bool
		want int
	}{
		{"127.0.0.1:1", false, http.StatusOK},
		{"[::1]:1", false, http.StatusOK},
		{"192.0.2.1:1", false, http.StatusForbidden},
		{"192.0.2.1:1", true, http.StatusOK},
	} {
		s := &Server{cfg: Config{Profiling: c.all}}
		r := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/debug/pprof/cmdline", nil)
		r.RemoteAddr = c.from
		w := httptest.NewRecorder()
		s.restrictToLoopback(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})).ServeHTTP(w, r)
		if w.Code != c.want {
			t.Errorf("%+v: got %d, want status %d", c, w.Code, c.want)
		}
	}
}
