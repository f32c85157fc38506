package gate

import (
	"context"
	"crypto/rand"
	"net/netip"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

// Wrong passwords are limited for each address, and more tightly for each name from an address, so
// that one misconfigured program does not lock out its neighbors. A name has no limit of its own,
// with which anyone could lock out a user.
const (
	failureBurst       = 10 * time.Second
	failureCostOfName  = time.Second
	failureCostOfPeer  = 100 * time.Millisecond
	maxFailureAccounts = 10_000
)

// SCRAMRoute admits the end of a SCRAM exchange. A wrong password fails in every access mode,
// because the client would reject a broker that cannot prove to know it.
const SCRAMRoute = "kafka/SASLAuthenticate/SCRAM"

// CheckPassword verifies a PLAIN password. The proof is for admission.Call, and is refused there if
// the password was wrong. Errors: OVERLOADED after too many failures, and those of ctx.
func (g *Gate) CheckPassword(ctx context.Context, peer, name, text string) (*access.Proof, error) {
	proof, err := g.attempts.try(peer, name, func() (*access.Proof, error) {
		select {
		case g.hashing <- struct{}{}: // each address has one waiter, so they take turns
			defer func() { <-g.hashing }()
			return g.deps.State().ProvePassword(name, text), nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
	// Any password passes in the other modes, so only one that can be right is worth a wait.
	if st := g.deps.State(); err != nil && st.Mode() != access.Enforce &&
		(st.User(name) == nil || len(st.User(name).Passwords) == 0) {
		return st.RefusePassword(name), nil
	}
	return proof, err
}

// StartSCRAM reads the first message of a SCRAM client. Errors: *access.Denial.
func (g *Gate) StartSCRAM(m access.Mechanism, message string) (*access.Exchange, error) {
	return g.deps.State().StartSCRAM(m, message, rand.Text())
}

// FinishSCRAM is CheckPassword for the final message of a SCRAM client. It also returns the reply,
// which is empty if the password was wrong.
func (g *Gate) FinishSCRAM(peer string, e *access.Exchange, message string) (_ *access.Proof, reply string, _ error) {
	proof, err := g.attempts.try(peer, e.Name, func() (proof *access.Proof, _ error) {
		proof, reply = e.Finish(message)
		return proof, nil
	})
	return proof, reply, err
}

// attempts limits the guessing of passwords. The zero value is ready to use.
type attempts struct {
	mu sync.Mutex
	// last has a channel for each address with attempts in progress, which the newest one closes.
	last map[string]chan struct{}
	// peers and names hold the times at which past failures are forgiven.
	peers, names lru.Map[string, time.Time]
}

// try runs check, unless the peer has failed too often. The attempts of an address run one at a
// time, so that parallel connections get neither more guesses nor more CPU.
func (a *attempts) try(peer, name string, check func() (*access.Proof, error)) (*access.Proof, error) {
	peer = networkOf(peer)
	name = peer + " " + name[:min(len(name), access.MaxUserName)]
	defer a.awaitTurn(peer)()
	lock := locks.Acquire(&a.mu)
	defer lock.Release()
	wait := max(time.Until(a.peers.Get(peer)), time.Until(a.names.Get(name)), 0) - failureBurst
	lock.Release()
	if wait > 0 {
		return nil, &rpc.Error{
			Reason: v1.Reason_OVERLOADED, Retry: max(wait, failureCostOfPeer),
			Text: "too many wrong passwords came from this address: correct the clients' settings",
		}
	}
	proof, err := check()
	if err == nil && proof.IsWrongPassword() {
		a.mu.Lock()
		defer a.mu.Unlock()
		chargeFailure(&a.peers, peer, failureCostOfPeer)
		chargeFailure(&a.names, name, failureCostOfName)
	}
	return proof, err
}

// awaitTurn waits for the earlier attempts of a peer. They wait only for the CPU.
func (a *attempts) awaitTurn(peer string) (done func()) {
	own := make(chan struct{})
	a.mu.Lock()
	if a.last == nil {
		a.last = map[string]chan struct{}{}
	}
	previous := a.last[peer]
	a.last[peer] = own
	a.mu.Unlock()
	if previous != nil {
		<-previous
	}
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		close(own)
		if a.last[peer] == own {
			delete(a.last, peer)
		}
	}
}

func chargeFailure(accounts *lru.Map[string, time.Time], key string, cost time.Duration) {
	accounts.Put(key, time.Now().Add(max(time.Until(accounts.Peek(key)), 0)+cost))
	if accounts.Len() > maxFailureAccounts {
		accounts.RemoveOldest()
	}
}

// networkOf returns the IPv4 address of a peer, or its IPv6 /64, all of which one host can use.
func networkOf(peer string) string {
	host := admission.HostOf(peer)
	if ip, err := netip.ParseAddr(host); err == nil && ip.Unmap().Is6() {
		return netip.PrefixFrom(ip, 64).Masked().String()
	}
	return host
}
