package transport

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/malachilog/malachi/services/host/keyfile"
)

// maxKeys bounds the keys of a file.
const maxKeys = 16

// KeyFile is a file of gossip keys, one per line, each the base64 of 16, 24 or 32 bytes. The first
// encrypts and all decrypt. Empty lines and lines starting with # are ignored.
type KeyFile struct {
	path string
	deps Deps

	keys atomic.Pointer[[][]byte]

	mu     sync.Mutex // of Reload
	stamps stamps
}

// OpenKeys reads the file. Errors: *keyfile.Error.
func OpenKeys(path string, deps Deps) (*KeyFile, error) {
	k := &KeyFile{path: path, deps: deps.withDefaults(), stamps: statFiles(path)}
	keys, err := readKeys(path)
	if err != nil {
		return nil, err
	}
	k.keys.Store(&keys)
	warnIfWorldReadable(k.deps, "gossip keys", path)
	return k, nil
}

func readKeys(path string) ([][]byte, error) {
	const what = "gossip keys"
	b, err := keyfile.Read(what, path)
	if err != nil {
		return nil, err
	}
	var keys [][]byte
	for i, line := range strings.Split(string(b), "\n") {
		if line = strings.TrimSpace(line); line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		bad := func(fault string) ([][]byte, error) {
			return nil, &keyfile.Error{
				What:   what,
				Path:   path,
				Fault:  fmt.Sprintf("line %d %s", i+1, fault),
				Advice: "make keys with: openssl rand -base64 32",
			}
		}
		key, err := base64.StdEncoding.DecodeString(line)
		switch n := len(key); {
		case err != nil:
			return bad("is not base64") // the cause would quote the line
		case n != 16 && n != 24 && n != 32:
			return bad(fmt.Sprintf("is a key of %d bytes, want 16, 24 or 32", n))
		case len(keys) == maxKeys:
			return bad(fmt.Sprintf("is one key more than %d", maxKeys))
		}
		for _, o := range keys {
			if bytes.Equal(o, key) {
				return bad("repeats a key")
			}
		}
		keys = append(keys, key)
	}
	if len(keys) == 0 {
		return nil, &keyfile.Error{
			What: what, Path: path, Fault: "it holds no key", Advice: "make one with: openssl rand -base64 32",
		}
	}
	return keys, nil
}

// Keys returns the keys as last read. The caller must not change them.
func (k *KeyFile) Keys() [][]byte { return *k.keys.Load() }

// Reload passes the keys to use if they have changed, and adopts them if use succeeds. An error is
// returned and logged once per change of the file.
func (k *KeyFile) Reload(use func([][]byte) error) (bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	stamps := statFiles(k.path)
	if stamps.same(k.stamps) {
		return false, nil
	}
	k.stamps = stamps
	keys, err := readKeys(k.path)
	if err == nil && equalKeys(keys, k.Keys()) {
		return false, nil
	}
	if err == nil {
		err = use(keys)
	}
	if err != nil {
		k.deps.Logger.Warn("failed to reload gossip keys; keeping the previous ones", "error", err)
		return false, err
	}
	k.keys.Store(&keys)
	warnIfWorldReadable(k.deps, "gossip keys", k.path)
	k.deps.Logger.Info("gossip keys reloaded", "file", k.path, "keys", len(keys))
	return true, nil
}

// Run calls Reload every few seconds until ctx is done. It returns nil.
func (k *KeyFile) Run(ctx context.Context, use func([][]byte) error) error {
	return reloadLoop(ctx, func() { _, _ = k.Reload(use) }) // Reload has logged it
}

// Check validates the files as startup would, and reports each problem as a *keyfile.Error. host
// and names are as in Source.RequireHost and Source.RequireBrokerNames.
func Check(files Files, host string, names []string, gossipKeys string) error {
	var faults []error
	if files != (Files{}) {
		s, err := Open(files, Deps{})
		if err == nil {
			err = errors.Join(s.RequireHost(host), s.RequireBrokerNames(names))
		}
		faults = append(faults, err)
	}
	if gossipKeys != "" {
		_, err := OpenKeys(gossipKeys, Deps{})
		faults = append(faults, err)
	}
	return errors.Join(faults...)
}
