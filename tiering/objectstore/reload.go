package objectstore

import (
	"errors"
	"sync"
	"time"
)

// reloadInterval is the least time between two reloads of a driver's credentials.
const reloadInterval = 5 * time.Second

// Reloader holds a driver's source of credentials, and replaces it after a failure. Cloud libraries
// read files and probe for metadata servers only once, but credentials rotate or arrive late. It is
// safe for concurrent use.
type Reloader[T any] struct {
	mu       sync.Mutex
	current  T
	err      error // of the last load, while there is no source
	loaded   bool
	stale    bool
	reloadAt time.Time
	loading  chan struct{} // closed when the load in progress ends
}

// Get returns the source. It calls load at first, and after Invalidate at a limited rate. If a
// reload fails, the previous source remains.
func (r *Reloader[T]) Get(load func() (T, error)) (T, error) {
	loading, isOwn := r.beginLoad()
	if isOwn {
		r.runLoad(load)
	} else if loading != nil {
		<-loading
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.current, r.err
}

// beginLoad returns the load to wait for, if any, and whether the caller must run it.
func (r *Reloader[T]) beginLoad() (loading <-chan struct{}, isOwn bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	isDue := (!r.loaded || r.stale) && !time.Now().Before(r.reloadAt)
	if r.loading != nil || !isDue {
		return r.loading, false
	}
	r.loading = make(chan struct{})
	return r.loading, true
}

// runLoad stores the result of load and wakes the other callers, also if load panics.
func (r *Reloader[T]) runLoad(load func() (T, error)) {
	var next T
	err := errors.New("internal error while loading the credentials")
	defer func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		close(r.loading)
		r.loading = nil
		if r.loaded || err != nil { // the first refusal causes a reload at once
			r.reloadAt = time.Now().Add(reloadInterval)
		}
		if err == nil {
			r.current, r.err, r.loaded, r.stale = next, nil, true, false
		} else if !r.loaded {
			r.err = err
		}
	}()
	next, err = load()
}

// Invalidate notes that the source has failed, or that the store has refused its credentials.
func (r *Reloader[T]) Invalidate() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stale = true
}
