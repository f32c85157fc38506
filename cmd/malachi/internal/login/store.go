// Package login signs in to an OpenID provider with the device flow, and stores and refreshes the
// resulting tokens.
//
// Each login is a file of mode 0600 that is replaced atomically. A lock file serializes refreshes
// between processes, because an issuer may accept a refresh token only once.
package login

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/internal/pause"
)

// refreshRetryDelay spaces the refreshes of a token that is still valid while the issuer is down.
const refreshRetryDelay = 5 * time.Second

// ErrUnreadable means that the tokens of a removed login are unknown.
var ErrUnreadable = errors.New("the file was unreadable")

// Values of Login.TokenKind.
const (
	accessTokenKind = "access_token"
	idTokenKind     = "id_token"
)

// Login holds the tokens for one cluster.
type Login struct {
	// Cluster is the ID of the only cluster that may receive Token.
	Cluster       string    `json:"cluster"`
	ClientID      string    `json:"client_id"`
	ClientSecret  string    `json:"client_secret,omitempty"`
	Audience      string    `json:"audience"`
	TokenURL      string    `json:"token_url"`
	RevocationURL string    `json:"revocation_url,omitempty"`
	Token         string    `json:"token"`
	TokenKind     string    `json:"token_kind,omitempty"`
	RefreshToken  string    `json:"refresh_token,omitempty"`
	RefreshAt     time.Time `json:"refresh_at"`
	Expires       time.Time `json:"expires"`
}

// Store is the file of the login for one list of servers.
type Store struct{ path string }

// StoreFor returns the store for these base URLs, in any order.
func StoreFor(servers []string) (Store, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return Store{}, fmt.Errorf("login: %w", err)
	}
	sum := sha256.Sum256([]byte(strings.Join(slices.Sorted(slices.Values(servers)), ",")))
	return Store{filepath.Join(dir, "malachi", "logins", fmt.Sprintf("%x.json", sum[:16]))}, nil
}

// Load returns the stored login, or nil if there is none.
func (s Store) Load() (*Login, error) {
	text, err := os.ReadFile(s.path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, unix.ENOTDIR) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the login: %w", err)
	}
	l := &Login{}
	if json.Unmarshal(text, l) != nil || l.Cluster == "" {
		return nil, fmt.Errorf("%s is corrupt: run malachi login or malachi logout", s.path)
	}
	return l, nil
}

// Save replaces the stored login.
func (s Store) Save(ctx context.Context, l *Login) error {
	return s.withLock(ctx, func() error { return s.write(l) })
}

// Take removes the stored login, and returns its last tokens, or nil if there is none. A file that
// cannot be read is removed too, with the error ErrUnreadable.
func (s Store) Take(ctx context.Context) (l *Login, err error) {
	if l, err = s.Load(); l == nil && err == nil {
		return nil, nil // the lock would need a writable directory
	}
	err = s.withLock(ctx, func() error {
		var unreadable error
		l, unreadable = s.Load() // another process may have refreshed it
		if err := os.RemoveAll(s.path); err != nil || unreadable == nil {
			return err
		}
		return ErrUnreadable
	})
	return l, err
}

func (s Store) write(l *Login) error {
	text, err := json.Marshal(l)
	if err == nil {
		err = files.ReplaceSecret(s.path, string(text))
	}
	if err != nil {
		return fmt.Errorf("save the login: %w", err)
	}
	return nil
}

func (s Store) withLock(ctx context.Context, do func() error) (err error) {
	if err := os.MkdirAll(filepath.Dir(s.path), 0o700); err != nil {
		return fmt.Errorf("lock the login: %w", err)
	}
	lock, err := os.OpenFile(s.path+".lock", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return fmt.Errorf("lock the login: %w", err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	for {
		err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			return do()
		}
		if errors.Is(err, unix.EWOULDBLOCK) {
			err = pause.For(ctx, 20*time.Millisecond)
		}
		if err != nil {
			return fmt.Errorf("lock the login: %w", err)
		}
	}
}

// Credential returns a client.Config.Credential that refreshes the login when it is due. Concurrent
// calls share one refresh, which outlives them: a cancellation could lose the new refresh token
// after the issuer has retired the old one.
func (s Store) Credential(first Login) func(context.Context) (string, error) {
	var (
		current   atomic.Pointer[Login]
		refreshes singleflight.Group
	)
	current.Store(&first)
	return func(ctx context.Context) (_ string, err error) {
		if l := current.Load(); time.Now().Before(l.RefreshAt) {
			return l.Token, nil
		}
		select {
		case <-ctx.Done():
			err = fmt.Errorf("refresh the login: the issuer does not respond: %w", client.ErrUnavailable)
		case result := <-refreshes.DoChan("", func() (any, error) {
			l, detached := *current.Load(), context.WithoutCancel(ctx)
			err := s.withLock(detached, func() error { return s.refreshLocked(detached, &l) })
			if errors.Is(err, client.ErrUnavailable) {
				l.RefreshAt = time.Now().Add(min(refreshRetryDelay, time.Until(l.Expires)))
			}
			current.Store(&l)
			return nil, err
		}):
			err = result.Err
		}
		l := current.Load()
		if err != nil && (!errors.Is(err, client.ErrUnavailable) || time.Now().After(l.Expires)) {
			return "", err
		}
		return l.Token, nil
	}
}

// refreshLocked updates l from the file, which another process may have refreshed, or else from the
// issuer.
func (s Store) refreshLocked(ctx context.Context, l *Login) error {
	stored, err := s.Load()
	if err != nil {
		return err
	}
	if stored == nil || stored.Cluster != l.Cluster {
		return errors.New("you have been logged out: run malachi login")
	}
	*l = *stored
	if time.Now().Before(l.RefreshAt) {
		return nil
	}
	if err := l.refresh(ctx); err != nil {
		return err
	}
	return s.write(l)
}
