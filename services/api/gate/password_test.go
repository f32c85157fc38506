package gate

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

func userWithPassword(name, text string) access.Change {
	p, _ := access.NewPassword(access.SHA256, text, [32]byte{1})
	return access.Change{Put: &access.User{Name: name, Passwords: []access.Password{p}}}
}

func (w *world) signIn(name, text string) (err error) {
	call := callOf("", "kafka/SASLAuthenticate")
	if call.Password, err = w.CheckPassword(w.t.Context(), call.Peer, name, text); err != nil {
		return err
	}
	ctx, ticket, err := w.admission.Admit(w.t.Context(), call)
	if err != nil {
		return err
	}
	return ticket.End(ctx, nil)
}

func isDenial(err error) bool { return errors.As(err, new(*access.Denial)) }

func TestWrongPasswordsAreLimitedBeforeTheyAreChecked(t *testing.T) {
	inv.Covers(t, "INV-O11")
	synctest.Test(t, func(t *testing.T) {
		var a attempts
		count := func(n int, attempt func(i int) (peer, name string), proof *access.Proof) int {
			var checked atomic.Int32
			var all sync.WaitGroup
			for i := range n {
				all.Go(func() {
					peer, name := attempt(i)
					a.try(peer, name, func() (*access.Proof, error) {
						checked.Add(1)
						<-time.After(time.Microsecond) // lets the others start
						return proof, nil
					})
				})
			}
			all.Wait()
			return int(checked.Load())
		}
		from := func(peer, name string) func(int) (string, string) {
			return func(int) (string, string) { return peer, name }
		}
		wrong, right := new(access.State).RefusePassword(""), &access.Proof{}
		manyNames := func(i int) (string, string) { return fmt.Sprintf("[2001:db8::%x]:1", i), fmt.Sprint(i) }
		for _, step := range []struct {
			name      string
			got, want int
		}{
			{"right passwords", count(300, from("192.0.2.1:1", "app"), right), 300},
			{"one name", count(300, from("192.0.2.1:1", "app"), wrong), 11},
			{"its right password", count(1, from("192.0.2.1:2", "app"), right), 0},
			{"its neighbor", count(1, from("192.0.2.1:1", "other"), right), 1},
			{"the name from elsewhere", count(1, from("192.0.2.2:1", "app"), right), 1},
			{"many names from one network", count(300, manyNames, wrong), 101},
		} {
			if step.got != step.want {
				t.Errorf("%s: %d attempts were checked, want %d", step.name, step.got, step.want)
			}
		}
		<-time.After(3 * time.Second)
		if got := count(300, from("192.0.2.1:1", "app"), wrong); got != 3 || len(a.last) != 0 {
			t.Errorf("3 s later, %d attempts were checked, and %d addresses have a queue", got, len(a.last))
		}
	})
}

func TestUnknownUserFailsLikeAWrongPassword(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(userWithPassword("app", "right"))
		limited := 0
		for range 20 {
			known, unknown := w.signIn("app", "wrong"), w.signIn("nobody", "wrong")
			if known == nil || unknown == nil || (isDenial(known) && isDenial(unknown) && !errors.Is(known, unknown)) {
				t.Fatalf("got %v; %v, want the same denial for a known and an unknown name", known, unknown)
			}
			if detailOf(known).GetReason() == v1.Reason_OVERLOADED && !isDenial(unknown) {
				limited++
			}
		}
		if limited == 0 {
			t.Error("no attempt was limited")
		}
		w.apply(access.Change{Mode: access.Audit})
		for range 20 {
			if err := w.signIn("nobody", "wrong"); err != nil {
				t.Fatalf("in the audit mode: %v", err)
			}
		}
		// Unchecked, it would count as wrong once the cluster enforces access control.
		if err := w.signIn("app", "right"); detailOf(err).GetReason() != v1.Reason_OVERLOADED {
			t.Errorf("a password that can be right does not wait for its check: %v", err)
		}
	})
}

func TestStaleStateNeverRefusesAPassword(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for _, text := range []string{"first", "second"} {
			w.commit(userWithPassword("app", text))
			if err := w.signIn("app", text); !errors.Is(err, storage.ErrUnavailable) {
				t.Errorf("with a stale state: %v", err)
			}
			if err := w.signIn("app", text); err != nil {
				t.Errorf("the retry: %v", err)
			}
		}
		w.noQuorum.Store(true)
		if known, other := w.signIn("app", "second"), w.signIn("app", "third"); known != nil ||
			detailOf(other).GetReason() != v1.Reason_UNAVAILABLE {
			t.Errorf("without a quorum: %v; %v", known, other)
		}
	})
}

func TestCertificateIsACredentialUntilItEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		subject, _ := asn1.Marshal(pkix.Name{CommonName: "app"}.ToRDNSequence())
		cert := &x509.Certificate{Raw: []byte("a.b.c"), RawSubject: subject}
		expires, untrusted := time.Now().Add(10*time.Second), error(nil)
		w.deps.VerifyCertificates = func([]*x509.Certificate) (time.Time, error) { return expires, untrusted }
		w.deps.ProveOIDC = func(context.Context, string) (*access.Proof, error) {
			return nil, access.Unauthenticated("not a JWT")
		}
		produce := func(call admission.Call) error {
			ctx, ticket, err := w.begin(call, &v1.ProduceRequest{Topic: "t"}, 1)
			if err != nil {
				return err
			}
			return ticket.End(ctx, nil)
		}
		call := callOf("", api.ProduceServiceProduceProcedure)
		call.Certificates = []*x509.Certificate{cert}
		writer := user("app", access.Limits{}, access.Write)
		w.apply(access.Change{Put: &access.User{Name: access.Anonymous, Grants: writer.Put.Grants}})
		if err := produce(call); !isDenial(err) {
			t.Errorf("without a user: %v", err)
		}
		writer.Put.Certificates = []string{"CN=app"}
		w.commit(writer)
		if produce(call) != nil {
			t.Errorf("with a new user: %v", produce(call))
		}
		for _, bearer := range []string{"wrong", string(cert.Raw)} {
			both := call
			both.Header = http.Header{"Authorization": {"Bearer " + bearer}}
			if !isDenial(produce(both)) {
				t.Errorf("the credential %q passes as the certificate", bearer)
			}
		}
		<-time.After(time.Until(expires))
		if err := produce(call); !isDenial(err) {
			t.Errorf("after its expiry: %v", err)
		}
		expires = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
		<-time.After(time.Minute)
		if produce(call) != nil {
			t.Errorf("without an end: %v", produce(call))
		}
		untrusted = errors.New("unknown authority")
		<-time.After(time.Minute)
		if !isDenial(produce(call)) {
			t.Error("it outlasts its CA")
		}
	})
}
