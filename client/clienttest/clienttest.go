// Package clienttest runs a real Malachi broker inside a test, in a temporary directory and on free
// loopback ports.
//
// The broker's Raft library, dragonboat, needs the version of github.com/cockroachdb/pebble that
// Malachi's go.mod names. It does not compile if your module requires a newer version, such as
// 1.1.5. In that case, run "malachi dev" as a separate process, and connect with [client.New].
// Package client imports neither library. See "Integration tests" in docs/develop/clients.md.
package clienttest

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/broker"
)

// Server is a running broker. It is safe for concurrent use, except for Restart and Stop.
type Server struct {
	dir string
	cfg broker.Config
	log *slog.Logger

	adminKey string // empty if the cluster is open
	url, ops string
	cancel   context.CancelFunc
	done     chan error
}

// Start runs a broker in a new directory until the test ends. It fails the test on error.
func Start(t testing.TB) *Server {
	t.Helper()
	return newServer(t.TempDir(), slog.New(slog.DiscardHandler)).runUntilCleanup(t)
}

// StartEnforcing is Start for a broker that enforces access control. Client sends its AdminKey.
func StartEnforcing(t testing.TB) *Server {
	t.Helper()
	s := newServer(t.TempDir(), slog.New(slog.DiscardHandler))
	key, hash := newKey()
	s.adminKey, s.cfg.AdminKeys = key, []access.KeyHash{hash}
	return s.runUntilCleanup(t)
}

func newKey() (string, access.KeyHash) {
	var random [32]byte
	rand.Read(random[:]) // never fails
	key := access.NewKey(random)
	hash, _ := access.HashKey(key) // a new key is valid
	return key, hash
}

// AdminKey returns the API key of a broker from StartEnforcing, and otherwise "".
func (s *Server) AdminKey() string { return s.adminKey }

// CreateUser creates a user on a broker from StartEnforcing, and returns its API key.
func (s *Server) CreateUser(t testing.TB, name string, grants *v1.Grants) string {
	t.Helper()
	key, hash := newKey()
	if _, err := s.Client(t).Access().PutUser(t.Context(), &v1.PutUserRequest{
		User: &v1.User{Name: name, Grants: grants, Keys: []*v1.ApiKey{{Hash: hash.String()}}},
	}); err != nil {
		t.Fatal(err)
	}
	return key
}

func (s *Server) runUntilCleanup(t testing.TB) *Server {
	t.Helper()
	if err := s.start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Stop(); err != nil {
			t.Errorf("stop broker: %v", err)
		}
	})
	return s
}

// Open runs a broker in dir, for examples and TestMain. The caller must call Stop.
func Open(dir string, log *slog.Logger) (*Server, error) {
	s := newServer(dir, log)
	return s, s.start()
}

func newServer(dir string, log *slog.Logger) *Server {
	return &Server{dir: dir, log: log, cfg: broker.Config{
		Data:             dir,
		API:              "127.0.0.1:0",
		Ops:              "127.0.0.1:0",
		RPC:              "127.0.0.1:0",
		Raft:             "127.0.0.1:0",
		Gossip:           "127.0.0.1:0",
		Bootstrap:        true,
		Vnodes:           4,
		ElectionTimeout:  200 * time.Millisecond,
		DiskReserve:      64 << 20,
		JournalFileBytes: 16 << 20,
		JournalMaxBytes:  128 << 20,
	}}
}

func (s *Server) start() error {
	ctx, cancel := context.WithCancel(context.Background())
	b, err := broker.Open(ctx, s.cfg, broker.Deps{Logger: s.log, UnderTest: true})
	if err != nil {
		cancel()
		return fmt.Errorf("start broker: %w", err)
	}
	s.cancel, s.done = cancel, make(chan error, 1)
	s.url, s.ops = "http://"+b.APIAddr(), "http://"+b.OpsAddr()
	s.cfg.API, s.cfg.Ops = b.APIAddr(), b.OpsAddr() // a restart keeps its addresses
	go func() { s.done <- b.Run(ctx) }()
	return nil
}

// URL is the base URL of the API, for client.Config.Servers, curl or a browser.
func (s *Server) URL() string { return s.url }

// OpsURL is the base URL of the operations port.
func (s *Server) OpsURL() string { return s.ops }

// Stop drains the broker and waits for it. A second Stop does nothing.
func (s *Server) Stop() error {
	if s.cancel == nil {
		return nil
	}
	s.cancel()
	s.cancel = nil
	return <-s.done
}

// Restart stops the broker and starts it again with the same directory and addresses.
func (s *Server) Restart() error {
	if err := s.Stop(); err != nil {
		return err
	}
	return s.start()
}

// CreateIndexedTopic creates a topic with the key index, which ProduceIf needs, and a policy of the
// same name.
func (s *Server) CreateIndexedTopic(t testing.TB, name string) {
	t.Helper()
	admin := s.Client(t).Admin()
	_, err := admin.CreatePolicy(t.Context(), &v1.CreatePolicyRequest{
		Name: name, Settings: &v1.PolicySettings{KeyIndex: new(true)},
	})
	if err == nil {
		_, err = admin.CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: name, Policy: name})
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Client returns a client of this broker with the given topics created; it is closed when the test
// ends.
func (s *Server) Client(t testing.TB, topics ...string) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{Servers: []string{s.url}, Credential: client.StaticCredential(s.adminKey)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(context.WithoutCancel(t.Context())); err != nil {
			t.Errorf("close client: %v", err)
		}
	})
	for _, name := range topics {
		if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: name}); err != nil {
			t.Fatal(err)
		}
	}
	return c
}
