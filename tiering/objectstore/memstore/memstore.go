// Package memstore is an in-memory bucket for tests, with injectable latency and the faults
// observed in real stores. Like other drivers, it makes one attempt, validates requests and
// responses, and passes the objecttest suite.
//
// One lock guards the state, and there are no goroutines. Delays and hangs end with the caller's
// context and work under testing/synctest.
package memstore

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// maxSkew is how far apart clocks may be before requests are refused, as in S3.
const maxSkew = 15 * time.Minute

// Config configures a Store.
type Config struct {
	// Latency of every request before its first byte. 0 is none.
	Latency time.Duration
	// MinPart is the smallest part that is not the last; 0 is objectstore.MinPart. Tests make it
	// small.
	MinPart int64
	// MaxBytes is what objects and parts may take together; beyond it puts are refused
	// (ErrUnavailable). 0 is 1 GiB.
	MaxBytes int64
	// NoChecksums keeps none, like a store that knows no CRC32C: every put is read back.
	NoChecksums bool
}

// Store is a bucket in memory.
type Store struct {
	cfg Config

	mu        sync.Mutex
	gone      bool
	objects   map[string]object
	uploads   map[string]*parts
	bytes     int64
	etag      int
	faults    []*activeFault
	skew      time.Duration
	calls     map[Op]int
	rules     objectstore.Rules
	versioned bool
}

var (
	_ objectstore.Bucket = (*Store)(nil)
	_ objectstore.Prober = (*Store)(nil)
)

type object struct {
	data   []byte
	info   objectstore.Info
	hidden bool // Delayed: not visible yet
}

type parts struct {
	key   string
	at    time.Time
	parts map[int]part
}

type part struct {
	data []byte
	p    objectstore.Part
}

// New makes an empty bucket.
func New(cfg Config) *Store {
	cfg.MinPart = cmp.Or(cfg.MinPart, objectstore.MinPart)
	cfg.MaxBytes = cmp.Or(cfg.MaxBytes, 1<<30)
	return &Store{cfg: cfg, objects: map[string]object{}, uploads: map[string]*parts{}, calls: map[Op]int{}}
}

// Vanish makes the bucket cease to exist, as one that was deleted or is not mounted.
func (s *Store) Vanish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gone = true
}

// SetSkew sets how far the store's clock is ahead of the caller's. Beyond 15 minutes requests are
// refused.
func (s *Store) SetSkew(d time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.skew = d
}

// Calls is how many requests of a kind arrived; Any counts all.
func (s *Store) Calls(op Op) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.calls[op]
}

// SetRules sets the lifecycle rules that the store reports. They are not applied.
func (s *Store) SetRules(r objectstore.Rules) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rules = r
}

// Rules implements objectstore.Prober.
func (s *Store) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	if _, err := s.beginRequest(ctx, Rules, prefix); err != nil {
		return objectstore.Rules{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rules, nil
}

// SetVersioned sets the result of Versioned. The store keeps no versions.
func (s *Store) SetVersioned(on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.versioned = on
}

// Versioned implements objectstore.Prober. It counts as a Rules request.
func (s *Store) Versioned(ctx context.Context) (bool, error) {
	if _, err := s.beginRequest(ctx, Rules, ""); err != nil {
		return false, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.versioned, nil
}

// PutDamaged implements objectstore.Prober. Only a store with the fault WrongBody takes it.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	fault, err := s.beginRequest(ctx, Put, key)
	if err != nil {
		return err
	}
	if fault.kind() != WrongBody {
		return responseError(Put, key, objectstore.ErrCorrupt, 400, "BadDigest")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	_, err = s.storeObject(Put, key, []byte("damaged"), objectstore.Checksum{}, objectstore.PutOptions{}, nil)
	return err
}

// Damage changes one byte of a stored object, as a disk may; the store does not notice. False if
// there is no such byte.
func (s *Store) Damage(key string, off int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.objects[key]
	if !ok || off < 0 || off >= int64(len(o.data)) {
		return false
	}
	o.data = bytes.Clone(o.data)
	o.data[off] ^= 0x40
	s.objects[key] = o
	return true
}

// beginRequest applies latency and any fault that prevents the request.
func (s *Store) beginRequest(ctx context.Context, op Op, key string) (*activeFault, error) {
	s.mu.Lock()
	s.calls[op]++
	s.calls[Any]++
	fault := s.matchFault(op, key)
	gone, skew := s.gone, s.skew
	s.mu.Unlock()
	if s.cfg.Latency > 0 {
		if err := pause.For(ctx, s.cfg.Latency); err != nil {
			return nil, objectstore.Fail(string(op), key, objectstore.ErrUnavailable, err)
		}
	}
	if fault.kind() == HangBefore {
		<-ctx.Done()
	}
	if ctx.Err() != nil {
		return nil, objectstore.Fail(string(op), key, objectstore.ErrUnavailable, context.Cause(ctx))
	}
	if err := fault.rejection(op, key); err != nil {
		return nil, err
	}
	if skew.Abs() > maxSkew {
		return nil, responseError(op, key, objectstore.ErrDenied, 403, objectstore.CodeClockSkew)
	}
	if gone {
		return nil, responseError(op, key, objectstore.ErrNoBucket, 404, "NoSuchBucket")
	}
	return fault, nil
}

// deliverResponse returns an error if a fault loses or stalls the response.
func (s *Store) deliverResponse(ctx context.Context, fault *activeFault, op Op, key string) error {
	switch fault.kind() {
	case LostReply:
		return objectstore.Fail(string(op), key, objectstore.ErrUnavailable, io.ErrUnexpectedEOF)
	case HangAfterHeaders:
		<-ctx.Done()
		return objectstore.Fail(string(op), key, objectstore.ErrUnavailable, context.Cause(ctx))
	}
	return nil
}

// readContent reads a content into memory and checks it.
func readContent(ctx context.Context, op Op, key string, c objectstore.Content) ([]byte, error) {
	data := make([]byte, 0, c.Size)
	err := c.Check(ctx, func(p []byte) { data = append(data, p...) })
	if err != nil {
		kind := objectstore.ErrUnavailable
		if ctx.Err() == nil {
			kind = objectstore.ErrCorrupt
		}
		return nil, objectstore.Fail(string(op), key, kind, err)
	}
	return data, nil
}

// storeObject makes an object visible. Under mu.
func (s *Store) storeObject(
	op Op, key string, data []byte, sum objectstore.Checksum, opts objectstore.PutOptions, fault *activeFault,
) (objectstore.Info, error) {
	if _, exists := s.objects[key]; exists && opts.IfAbsent && fault.kind() != Unconditional {
		return objectstore.Info{}, responseError(op, key, objectstore.ErrExists, 412, "PreconditionFailed")
	}
	if err := s.charge(op, key, int64(len(data)-len(s.objects[key].data))); err != nil {
		return objectstore.Info{}, err
	}
	if s.cfg.NoChecksums {
		sum = objectstore.Checksum{}
	}
	if fault.kind() == WrongBody && len(data) > 0 { // damaged on the way, and the store does not check
		data = bytes.Clone(data)
		data[len(data)/2] ^= 1
		if sum.Kind == objectstore.Full {
			sum.CRC32C = crc32.Checksum(data, crc32.MakeTable(crc32.Castagnoli))
		}
	}
	s.etag++
	info := objectstore.Info{
		Key: key, Size: int64(len(data)), ETag: fmt.Sprintf("%d", s.etag), Sum: sum, Modified: time.Now().Add(s.skew),
	}
	s.objects[key] = object{data: data, info: info, hidden: fault.kind() == Delayed}
	return info, nil
}

func (s *Store) charge(op Op, key string, n int64) error {
	if s.bytes+n > s.cfg.MaxBytes {
		return objectstore.Fail(string(op), key, objectstore.ErrUnavailable,
			fmt.Errorf("the store is full: %d bytes are allowed", s.cfg.MaxBytes))
	}
	s.bytes += n
	return nil
}

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	fault, err := s.beginRequest(ctx, Put, key)
	if err != nil {
		return objectstore.Info{}, err
	}
	data, err := readContent(ctx, Put, key, c)
	if err != nil {
		return objectstore.Info{}, err
	}
	s.mu.Lock()
	info, err := s.storeObject(Put, key, data, objectstore.FullSum(c.CRC32C), opts, fault)
	s.mu.Unlock()
	if err == nil {
		err = s.deliverResponse(ctx, fault, Put, key)
	}
	if err != nil {
		return objectstore.Info{}, err
	}
	return objectstore.Confirm(ctx, s, "put", objectstore.WantContent(c), info)
}

// visibleObject returns an object unless it is missing or hidden. It takes mu.
func (s *Store) visibleObject(op Op, key string) (object, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.objects[key]
	if !ok || o.hidden {
		return object{}, responseError(op, key, objectstore.ErrNotFound, 404, "NoSuchKey")
	}
	return o, nil
}

// Get implements objectstore.Bucket.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	fault, err := s.beginRequest(ctx, Get, key)
	if err != nil {
		return nil, objectstore.Info{}, err
	}
	o, err := s.visibleObject(Get, key)
	if err != nil {
		return nil, objectstore.Info{}, err
	}
	n, err := r.Within(key, o.info.Size)
	if err != nil {
		return nil, objectstore.Info{}, err
	}
	if fault.kind() == LostReply {
		return nil, objectstore.Info{}, s.deliverResponse(ctx, fault, Get, key)
	}
	st := &stream{ctx: ctx, data: o.data[r.Offset : r.Offset+n]}
	switch fault.kind() {
	case HangAfterHeaders:
		st.hang, st.data = true, st.data[:n/2]
	case ShortBody:
		st.data = st.data[:n/2]
	case WrongBody:
		if n > 0 {
			st.data = bytes.Clone(st.data)
			st.data[n/2] ^= 1
		}
	}
	return objectstore.NewBody(ctx, st, r, n, o.info), o.info, nil
}

// stream is a response body. It ends with the context of the call that it belongs to, hence the
// field.
type stream struct {
	ctx  context.Context
	data []byte
	hang bool
}

func (r *stream) Read(p []byte) (int, error) {
	if len(r.data) == 0 {
		if r.hang {
			<-r.ctx.Done()
		}
		return 0, io.EOF
	}
	n := copy(p, r.data)
	r.data = r.data[n:]
	return n, nil
}

func (r *stream) Close() error { return nil }

// Head implements objectstore.Bucket.
func (s *Store) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if err := objectstore.CheckKey("head", key); err != nil {
		return objectstore.Info{}, err
	}
	fault, err := s.beginRequest(ctx, Head, key)
	if err != nil {
		return objectstore.Info{}, err
	}
	o, err := s.visibleObject(Head, key)
	if err == nil {
		err = s.deliverResponse(ctx, fault, Head, key)
	}
	return o.info, err
}

// List implements objectstore.Bucket.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	fault, err := s.beginRequest(ctx, List, prefix)
	if err != nil {
		return objectstore.Page{}, err
	}
	s.mu.Lock()
	seen := fault.snapshot(s.objects)
	var page objectstore.Page
	for _, key := range slices.Sorted(maps.Keys(seen)) {
		o := seen[key]
		if o.hidden || !strings.HasPrefix(key, prefix) || key <= after {
			continue
		}
		if len(page.Objects) == limit {
			page.More = true
			break
		}
		page.Objects = append(page.Objects, objectstore.Info{Key: key, Size: o.info.Size, Modified: o.info.Modified})
	}
	s.mu.Unlock()
	return page, s.deliverResponse(ctx, fault, List, prefix)
}

// Delete implements objectstore.Bucket.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok || len(keys) == 0 {
		return errs
	}
	fault, err := s.beginRequest(ctx, Delete, keys[0])
	if err == nil {
		s.mu.Lock()
		for i, key := range keys {
			switch {
			case fault.kind() == DeleteNothing:
			case fault.kind() == DeleteSome && i%2 == 1:
				errs[i] = responseError(Delete, key, objectstore.ErrUnavailable, 200, "InternalError")
			default:
				s.bytes -= int64(len(s.objects[key].data))
				delete(s.objects, key)
			}
		}
		s.mu.Unlock()
		err = s.deliverResponse(ctx, fault, Delete, keys[0])
	}
	if err != nil {
		for i := range errs {
			errs[i] = err
		}
	}
	return errs
}
