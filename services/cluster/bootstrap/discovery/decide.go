package discovery

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Intent is how an uninitialized broker is configured to get a cluster. The zero value only joins.
type Intent struct {
	// List holds the sorted addresses of the brokers that bootstrap together, including this one.
	List []string
	// Alone requests a single-broker bootstrap, by configuration or by command. It overrides List.
	Alone bool
	// IgnoreUnreachable assumes that unreachable brokers have no cluster. Only a command sets it.
	IgnoreUnreachable bool
	// Manual is set if the intent comes from `cluster init` instead of the configuration.
	Manual bool
	// HasAdminKeys is set if a cluster that this broker bootstraps enforces access control.
	HasAdminKeys bool
}

func (o Intent) wantsBootstrap() bool { return o.Alone || len(o.List) > 0 }

// LocalState is a snapshot of this broker's cluster membership.
type LocalState struct {
	Broker storage.BrokerID
	// Address is its advertised RPC address.
	Address string
	// Cluster is zero for none.
	Cluster storage.ClusterID
	Intent  Intent
	// Joining is set while a join request is in flight.
	Joining bool
	// BucketFault is why the last read of the bucket failed, or empty.
	BucketFault string
}

// Response is the result of querying one address in one round.
type Response struct {
	// Asked is the address that was called.
	Asked string
	// Of is the cluster for which the bucket lists the address, or zero if the address is
	// configured.
	Of storage.ClusterID
	// Shared is set if the name resolves to several hosts, so one response does not cover them all.
	Shared bool
	// Reached is false after a timeout or error. The following fields are then unset.
	Reached bool
	Broker  storage.BrokerID
	// Address is the responder's advertised RPC address.
	Address string
	Cluster storage.ClusterID
	Wants   bool
	List    []string
	Joining bool
	// HasAdminKeys is that of the responder's Intent.
	HasAdminKeys bool
}

// ResponseOf returns the response of a broker in state s.
func ResponseOf(address string, s LocalState) Response {
	a := Response{
		Asked: address, Reached: true, Broker: s.Broker, Address: s.Address, Cluster: s.Cluster, Joining: s.Joining,
	}
	if s.Cluster.IsZero() {
		a.Wants, a.HasAdminKeys = s.Intent.wantsBootstrap(), s.Intent.HasAdminKeys
		if !s.Intent.Alone {
			a.List = s.Intent.List
		}
	}
	return a
}

// Action is what to do after a round.
type Action uint8

// The actions.
const (
	// Wait means to retry later.
	Wait Action = iota
	// Confirm means that nothing prevents a bootstrap. Read the bucket, and query all brokers
	// again, including those that it lists.
	Confirm
	// Bootstrap means to create a cluster now.
	Bootstrap
	// Join means to join Decision.Cluster through one of Decision.At.
	Join
)

// Decision is the result of a round.
type Decision struct {
	Do      Action
	Cluster storage.ClusterID
	At      []string
	// Why is the reason for waiting.
	Why string
	// InitAt is the broker on which an operator who knows that there is no cluster may run `cluster
	// init`. It is empty if that would be wrong.
	InitAt string
	// Unreachable is set if that command needs --ignore-unreachable.
	Unreachable bool
}

func waitBecause(format string, args ...any) Decision {
	return Decision{Why: fmt.Sprintf(format, args...)}
}

// Decide is the pure bootstrap rule. self has no cluster, and published its intent before this
// round began. responses holds this round's response for each founder, seed and address from the
// bucket. before holds the previous round's responses if that ended in Confirm, and is nil
// otherwise.
//
// With a founders list, the lowest address bootstraps, after every address on the list has
// responded in one round as a distinct broker that has the same list, has no cluster and is not
// joining one. A single broker bootstraps after all that it queried have neither a cluster nor an
// intent to bootstrap. A broker that finds a cluster always joins it.
//
// Two brokers never both bootstrap. Within one list, only one may. Two with different intents query
// each other, and each published its intent first, so at least one sees the other's. A joining
// broker reports that, so one peer cannot count it as free while another admits it.
//
// A lost disk does not cause a second cluster. The same brokers must respond in two rounds, and a
// broker with a new disk has a new id. So there was an instant between the rounds at which none had
// a cluster, and the bucket is read then.
//
// A cluster is not detected if neither the configuration nor the bucket names any of its surviving
// brokers.
func Decide(self LocalState, before, responses []Response) Decision {
	for _, recorded := range []bool{false, true} { // configured addresses take precedence over those from the bucket
		if v, ok := findCluster(responses, recorded); ok {
			return v
		}
	}
	var v Decision
	switch {
	case self.Intent.Alone:
		v = decideAlone(self, responses)
	case len(self.Intent.List) > 0:
		v = decideList(self, responses)
	default:
		return decideWithoutIntent(self, responses)
	}
	if v.Do == Bootstrap && !sameResponders(before, responses) {
		return Decision{Do: Confirm}
	}
	if v.Do == Bootstrap && self.BucketFault != "" && !self.Intent.Manual {
		v = waitBecause("the bucket cannot be read, so it is unknown whether a cluster already uses it (%s)",
			self.BucketFault)
		v.InitAt = self.Address
	}
	return v
}

// sameResponders reports whether the same brokers responded as in the previous round.
func sameResponders(before, responses []Response) bool {
	if before == nil {
		return false
	}
	return !slices.ContainsFunc(responses, func(a Response) bool {
		return !slices.ContainsFunc(before, func(b Response) bool {
			return b.Asked == a.Asked && b.Broker == a.Broker
		})
	})
}

// findCluster looks for an existing cluster among the configured addresses, or with recorded among
// those from the bucket.
func findCluster(responses []Response, recorded bool) (Decision, bool) {
	v := Decision{Do: Join}
	for _, a := range responses {
		if !a.Reached || a.Cluster.IsZero() || a.Of.IsZero() == recorded {
			continue
		}
		if !v.Cluster.IsZero() && v.Cluster != a.Cluster {
			return waitBecause("%s belongs to cluster %s and %s to cluster %s: name brokers of one cluster in join",
				v.At[0], v.Cluster, a.Asked, a.Cluster), true
		}
		v.Cluster = a.Cluster
		v.At = append(v.At, a.Asked)
	}
	return v, len(v.At) > 0
}

// decideWithoutIntent explains what a broker that may only join is waiting for.
func decideWithoutIntent(self LocalState, responses []Response) Decision {
	reached := 0
	for _, a := range responses {
		if a.Reached && a.Broker != self.Broker {
			reached++
		}
	}
	v := waitBecause("%d of %d seeds respond, but none belongs to a cluster yet", reached, len(responses))
	if reached == 0 {
		v = waitBecause("no seed responds (%d queried)", len(responses))
	}
	v.InitAt = self.Address
	return v
}

// decideList is the rule for a bootstrap with a founders list. See Decide for why it is safe.
func decideList(self LocalState, responses []Response) Decision {
	list := self.Intent.List
	owner := map[storage.BrokerID]string{}
	for _, address := range list {
		i := slices.IndexFunc(responses, func(a Response) bool { return a.Asked == address })
		if i < 0 {
			// A founder that was not queried counts as unreachable.
			responses = append(slices.Clip(responses), Response{Asked: address})
			continue
		}
		if !responses[i].Reached {
			continue // findObstacle handles it
		}
		a := responses[i]
		switch other, isDuplicate := owner[a.Broker]; {
		case a.HasAdminKeys && !self.Intent.HasAdminKeys && list[0] == self.Address:
			return waitBecause("%s has admin_keys, but this broker has none, so the cluster would be open: "+
				"set admin_keys on all founders", address)
		case isDuplicate:
			return waitBecause("%s and %s in founders are the same broker, %s: "+
				"check for a cloned data directory or two names for one address", other, address, a.Broker)
		case address == self.Address && a.Broker != self.Broker:
			return waitBecause("another broker, %s, responds at this broker's address %s", a.Broker, address)
		case a.Joining:
			return waitBecause("%s is about to join a cluster", address)
		case !slices.Equal(a.List, list):
			return waitBecause("%s was started with a different founders list: %s", address, formatList(a.List))
		}
		owner[a.Broker] = address
	}
	// Founders with the same list also want to bootstrap. They are not rivals, because they all
	// leave the bootstrap to the lowest address.
	if v, ok := findObstacle(self, responses, func(a Response) bool {
		return slices.Contains(list, a.Asked) || slices.Equal(a.List, list)
	}); ok {
		return v
	}
	if list[0] != self.Address {
		return waitBecause("%s, the lowest address in founders, must bootstrap the cluster", list[0])
	}
	return Decision{Do: Bootstrap}
}

// decideAlone is the rule for a single-broker bootstrap. Of the peers with the same founders list,
// only the lowest is a rival.
func decideAlone(self LocalState, responses []Response) Decision {
	list := self.Intent.List
	v, ok := findObstacle(self, responses, func(a Response) bool {
		return len(list) > 0 && slices.Equal(a.List, list) && a.Address != list[0]
	})
	if ok {
		return v
	}
	return Decision{Do: Bootstrap}
}

// findObstacle looks for a reason not to bootstrap. It ignores the intent of the peers for which
// isExempt returns true.
func findObstacle(self LocalState, responses []Response, isExempt func(Response) bool) (Decision, bool) {
	var unreachable []Response
	for _, a := range responses {
		switch {
		case !a.Reached, a.Shared:
			// A host that has not responded may belong to a cluster, or be about to create one.
			unreachable = append(unreachable, a)
		case a.Broker == self.Broker:
		case a.Joining:
			return waitBecause("%s is about to join a cluster", a.Asked), true
		case a.Wants && !isExempt(a):
			if len(a.List) > 0 && slices.Equal(a.List, self.Intent.List) {
				return waitBecause("%s, the lowest address in founders, must bootstrap the cluster: "+
					"run the command there", a.Asked), true
			}
			return waitBecause("%s is also set to bootstrap a cluster: bootstrap on one broker only, "+
				"or use bootstrap_expect and founders", a.Asked), true
		}
	}
	if len(unreachable) == 0 || self.Intent.IgnoreUnreachable {
		return Decision{}, false
	}
	v := waitBecause("no response from %s, so it is unknown whether a cluster exists", formatUnreachable(unreachable))
	v.Unreachable, v.InitAt = true, self.Address
	// If the lowest founder responds, the command must run there, because that founder is a rival
	// of every other broker.
	if list := self.Intent.List; slices.ContainsFunc(responses, func(a Response) bool {
		return len(list) > 0 && a.Reached && a.Address == list[0]
	}) {
		v.InitAt = list[0]
	}
	return v, true
}

// maxNamed limits the addresses in one message.
const maxNamed = 8

func formatUnreachable(unreachable []Response) string {
	var words []string
	named := unreachable[:min(len(unreachable), maxNamed)]
	for i, a := range named {
		word := a.Asked
		if a.Reached {
			word = "all hosts named " + word + " (list each one separately)"
		}
		if !a.Of.IsZero() && (i+1 == len(named) || named[i+1].Of != a.Of) { // once per cluster
			word += fmt.Sprintf(" (in cluster %s, according to the bucket)", a.Of)
		}
		words = append(words, word)
	}
	if more := len(unreachable) - maxNamed; more > 0 {
		words = append(words, fmt.Sprintf("%d more", more))
	}
	return strings.Join(words, ", ")
}

func formatList(list []string) string {
	if len(list) == 0 {
		return "none"
	}
	return strings.Join(list, ", ")
}
