// Package ops serves the operations port: liveness, startup and readiness probes, metrics, profiles
// and a health page.
//
// The port responds from the beginning of startup, and uses only local state, so it also works
// without a quorum. The package starts no goroutines.
package ops

import (
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// Config holds the settings of a Server.
type Config struct {
	// Profiling serves profiles to remote callers, not only to those on loopback.
	Profiling bool
}

// Deps are a Server's collaborators. All but Broker must work from the beginning of startup.
type Deps struct {
	Metrics http.Handler
	// Starting returns the current startup step as an error, or nil once startup is complete.
	Starting func() error
	// Broker returns the state of the broker. It is called only after Starting has returned nil.
	Broker func() *Broker
	// Guard applies the access rule of a pattern to a handler.
	Guard  func(pattern string, next http.Handler) http.Handler
	Logger *slog.Logger
}

// ControlPlane reads the cached metadata.
type ControlPlane interface {
	Status() controlplane.Status
	CachedState() *root.State
}

// Health reports degraded brokers. See health.Monitor.
type Health interface {
	DiskHung() bool
	Reason(storage.BrokerID) string
}

// Presence reports offline brokers. See membership.Presence.
type Presence interface {
	Absent(storage.BrokerID) time.Duration
	Blind() bool
}

// Slot reports on the broker's slot. See decommission.Slot.
type Slot interface {
	Waits() string
	Warning() string
}

// Broker is the state of a broker that has completed startup.
type Broker struct {
	ID      storage.BrokerID
	Console string // base URL of the web console; empty if it is disabled
	RaftDir string

	ControlPlane ControlPlane
	Health       Health
	Presence     Presence
	Slot         Slot
	Store        *rangelog.Store

	Running         func() bool                 // false before Run and during shutdown
	RaftFull        func() bool                 // the disk of the Raft log is full
	Settled         func() bool                 // the replicas found at startup have been checked
	GossipFault     func() string               // empty if gossip works
	DiskSpace       func() (free, total uint64) // in bytes
	UnderReplicated func() int                  // segments of the whole cluster
	Survey          func() *redundancy.Survey
}

// Server handles the operations port. It is safe for concurrent use.
type Server struct {
	cfg  Config
	deps Deps
}

// New returns a server. It does no I/O.
func New(cfg Config, deps Deps) *Server { return &Server{cfg: cfg, deps: deps} }

// Handler serves the operations port.
func (s *Server) Handler() http.Handler {
	mux := http.NewServeMux()
	for pattern, h := range s.Probes() {
		mux.Handle(pattern, h)
	}
	for pattern, h := range s.Guarded() {
		mux.Handle(pattern, s.deps.Guard(pattern, h))
	}
	return mux
}

// Probes returns the routes that anyone may use, by pattern.
func (s *Server) Probes() map[string]http.Handler {
	respond := func(check func() error, note func() string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			if err := check(); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
				return
			}
			text := "ok\n"
			if more := note(); more != "" {
				text += more + "\n"
			}
			if _, err := w.Write([]byte(text)); err != nil {
				s.deps.Logger.DebugContext(r.Context(), "failed to send the probe response", "error", err)
			}
		}
	}
	nothing := func() string { return "" }
	return map[string]http.Handler{
		"GET /{$}": http.HandlerFunc(s.servePage),
		// A failed disk or a lost quorum is no reason to be killed.
		"GET /livez":    respond(func() error { return nil }, nothing),
		"GET /startupz": respond(s.checkStartup, nothing),
		"GET /readyz":   respond(s.ReadyForReads, s.describeWarnings),
	}
}

// Guarded returns the routes that need a grant, by pattern.
func (s *Server) Guarded() map[string]http.Handler {
	profiles := http.NewServeMux()
	profiles.HandleFunc("/debug/pprof/", pprof.Index)
	profiles.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	profiles.HandleFunc("/debug/pprof/profile", pprof.Profile)
	profiles.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	profiles.HandleFunc("/debug/pprof/trace", pprof.Trace)
	return map[string]http.Handler{"GET /metrics": s.deps.Metrics, "/debug/pprof/": s.restrictToLoopback(profiles)}
}

// restrictToLoopback rejects remote callers unless Config.Profiling is set. Profiles expose memory
// and cost CPU.
func (s *Server) restrictToLoopback(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host, _, err := net.SplitHostPort(r.RemoteAddr)
		if !s.cfg.Profiling && (err != nil || !transport.IsLoopback(host)) {
			http.Error(w, "profiles are served only on loopback; set profiling: true to allow remote access",
				http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}
