package discovery

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Intent is what a broker of no cluster was told to do. The zero value: join, and nothing else.
type Intent struct {
	// List are the addresses of the brokers that are to found a cluster together, this one among them, sorted.
	List []string
	// Alone: this broker was told to found one by itself, by its configuration for as long as it runs, or by a command, which goes before its list.
	Alone bool
	// IgnoreUnreachable goes with a command: who can't be asked is taken to have no cluster.
	IgnoreUnreachable bool
	// Manual: the order is an operator's `cluster init`, not the configuration.
	Manual bool
}

func (o Intent) wantsBootstrap() bool { return o.Alone || len(o.List) > 0 }

// LocalState is how a broker stands to clusters at one instant.
type LocalState struct {
	Broker storage.BrokerID
	// Address is where it says that it is called.
	Address string
	// Cluster is zero for none.
	Cluster storage.ClusterID
	Intent  Intent
	// Joining: a call that may make it a member is under way.
	Joining bool
	// BucketFault is why the last read of the bucket failed, or empty.
	BucketFault string
}

// Response is what one asked address has answered in one round.
type Response struct {
	// Asked is the address that was called.
	Asked string
	// Of is the cluster whose record in the bucket names the address; zero if the configuration names it.
	Of storage.ClusterID
	// Shared: its name is that of several hosts. What one of them answers says nothing of the others.
	Shared bool
	// Reached is false if nothing came back in time; then the rest is empty, and says nothing.
	Reached bool
	Broker  storage.BrokerID
	// Address is where it says that it is called.
	Address string
	Cluster storage.ClusterID
	Wants   bool
	List    []string
	Joining bool
}

// ResponseOf is what a broker that stands so answers.
func ResponseOf(asked string, s LocalState) Response {
	a := Response{Asked: asked, Reached: true, Broker: s.Broker, Address: s.Address, Cluster: s.Cluster, Joining: s.Joining}
	if s.Cluster.IsZero() {
		a.Wants = s.Intent.wantsBootstrap()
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
	// Wait: ask again later.
	Wait Action = iota
	// Confirm: nothing stands against founding. Look into the bucket now, if there is one, then ask all once more, whom it names too.
	Confirm
	// Bootstrap a cluster now.
	Bootstrap
	// Join the cluster of Verdict at one of the addresses of Verdict.
	Join
)

// Decision is what a round comes to.
type Decision struct {
	Do      Action
	Cluster storage.ClusterID
	At      []string
	// Why says what is waited for.
	Why string
	// InitAt is the address of the broker that a person may tell to found, who knows that there is no cluster. Empty: that would be wrong now.
	InitAt string
	// Unreachable: somebody does not answer, and the command has to say that they will never come.
	Unreachable bool
}

func waitBecause(format string, args ...any) Decision {
	return Decision{Why: fmt.Sprintf(format, args...)}
}

// Decide is the founding rule. It is PURE. self has no cluster, and answered its own order to others before the first question of this round
// was sent; answers are those to questions of this round alone, one for each address of the list, of the seeds, and of those that the bucket names. before are those of the
// round before if that came to Again, and nil else.
//
// A list founds by its lowest address, and only after every address of it, the own one too, has answered in one round: a broker of its own,
// of no cluster, not about to be of one, with the same list. A broker told to found alone does so only after all whom it asks have answered that
// they have no cluster and no order. Who meets a cluster joins it, whatever the order.
//
// Why two never found: under one list only one broker may. Two with orders that differ ask each other, as a list is agreed by all on it and
// an order to one broker asks its seeds; each made its order known before it asked, so at least one sees the other's. A broker that is about
// to join says so, so it can't be counted as free by one and be taken in by another.
//
// Why a lost disk founds no second one: whoever founds has asked all twice, and the same brokers have answered. A broker that loses its disk has another id, so there was an
// instant between the two rounds in which none of them had a cluster. The bucket is read at such an instant.
//
// The limit: a cluster of which neither the configuration nor the bucket names a broker that is left is not met.
func Decide(self LocalState, before, answers []Response) Decision {
	for _, recorded := range []bool{false, true} { // what a person has named goes before what a bucket holds
		if v, ok := findCluster(answers, recorded); ok {
			return v
		}
	}
	var v Decision
	switch {
	case self.Intent.Alone:
		v = decideAlone(self, answers)
	case len(self.Intent.List) > 0:
		v = decideList(self, answers)
	default:
		return decideWithoutIntent(self, answers)
	}
	if v.Do == Bootstrap && !sameResponders(before, answers) {
		return Decision{Do: Confirm}
	}
	if v.Do == Bootstrap && self.BucketFault != "" && !self.Intent.Manual {
		v = waitBecause("the bucket cannot be read, so it is unknown whether a cluster already uses it (%s)", self.BucketFault)
		v.InitAt = self.Address
	}
	return v
}

// sameResponders reports whether the same brokers have answered as in the round before.
func sameResponders(before, answers []Response) bool {
	if before == nil {
		return false
	}
	return !slices.ContainsFunc(answers, func(a Response) bool {
		return !slices.ContainsFunc(before, func(b Response) bool {
			return b.Asked == a.Asked && b.Broker == a.Broker
		})
	})
}

// findCluster joins a cluster that an answer tells of.
func findCluster(answers []Response, recorded bool) (Decision, bool) {
	v := Decision{Do: Join}
	for _, a := range answers {
		if !a.Reached || a.Cluster.IsZero() || a.Of.IsZero() == recorded {
			continue
		}
		if !v.Cluster.IsZero() && v.Cluster != a.Cluster {
			return waitBecause("%s belongs to cluster %s and %s to cluster %s: name brokers of one cluster in join", v.At[0], v.Cluster, a.Asked, a.Cluster), true
		}
		v.Cluster = a.Cluster
		v.At = append(v.At, a.Asked)
	}
	return v, len(v.At) > 0
}

// decideWithoutIntent is what a broker without an order waits for.
func decideWithoutIntent(self LocalState, answers []Response) Decision {
	reached := 0
	for _, a := range answers {
		if a.Reached && a.Broker != self.Broker {
			reached++
		}
	}
	v := waitBecause("%d of %d seeds answer, and none belongs to a cluster yet", reached, len(answers))
	if reached == 0 {
		v = waitBecause("no seed answers (%d asked)", len(answers))
	}
	v.InitAt = self.Address
	return v
}

func decideList(self LocalState, answers []Response) Decision {
	list := self.Intent.List
	owner := map[storage.BrokerID]string{}
	for _, address := range list {
		i := slices.IndexFunc(answers, func(a Response) bool { return a.Asked == address })
		if i < 0 { // nobody asked it
			answers = append(slices.Clip(answers), Response{Asked: address})
			continue
		}
		if !answers[i].Reached {
			continue // it stands in the way below
		}
		a := answers[i]
		switch other, twice := owner[a.Broker]; {
		case twice:
			return waitBecause("%s and %s of the founding list are one broker, %s: a copied folder, or two names of one address", other, address, a.Broker)
		case address == self.Address && a.Broker != self.Broker:
			return waitBecause("another broker, %s, answers at this one's address %s", a.Broker, address)
		case a.Joining:
			return waitBecause("%s is about to join a cluster", address)
		case !slices.Equal(a.List, list):
			return waitBecause("%s was started with another founding list: %s", address, formatList(a.List))
		}
		owner[a.Broker] = address
	}
	if v, ok := findObstacle(self, answers, func(a Response) bool { return slices.Contains(list, a.Asked) || slices.Equal(a.List, list) }); ok {
		return v
	}
	if list[0] != self.Address {
		return waitBecause("%s, the lowest of the founding list, has to found the cluster", list[0])
	}
	return Decision{Do: Bootstrap}
}

// decideAlone is the rule for an order to one broker. If it has a list, too, the others on that never found by it, but for the lowest.
func decideAlone(self LocalState, answers []Response) Decision {
	list := self.Intent.List
	v, ok := findObstacle(self, answers, func(a Response) bool {
		return len(list) > 0 && slices.Equal(a.List, list) && a.Address != list[0]
	})
	if ok {
		return v
	}
	return Decision{Do: Bootstrap}
}

// findObstacle looks among the answers for a reason not to found. The orders of those that pass names are none.
func findObstacle(self LocalState, answers []Response, pass func(Response) bool) (Decision, bool) {
	var silent []Response
	for _, a := range answers {
		switch {
		case !a.Reached, a.Shared:
			silent = append(silent, a)
		case a.Broker == self.Broker:
		case a.Joining:
			return waitBecause("%s is about to join a cluster", a.Asked), true
		case a.Wants && !pass(a):
			if len(a.List) > 0 && slices.Equal(a.List, self.Intent.List) {
				return waitBecause("%s, the lowest of the founding list, has to found the cluster: give it the command", a.Asked), true
			}
			return waitBecause("%s has an order to found a cluster too: let one broker found it, or all together (bootstrap_expect and founders)", a.Asked), true
		}
	}
	if len(silent) == 0 || self.Intent.IgnoreUnreachable {
		return Decision{}, false
	}
	v := waitBecause("no answer from %s, so it is not known whether there is a cluster to join", formatUnreachable(silent))
	v.Unreachable, v.InitAt = true, self.Address
	if list := self.Intent.List; slices.ContainsFunc(answers, func(a Response) bool { return len(list) > 0 && a.Reached && a.Address == list[0] }) {
		v.InitAt = list[0]
	}
	return v, true
}

// maxNamed bounds how many addresses a text names.
const maxNamed = 8

func formatUnreachable(silent []Response) string {
	var words []string
	named := silent[:min(len(silent), maxNamed)]
	for i, a := range named {
		word := a.Asked
		if a.Reached {
			word = "every host that is called " + word + " (name each by itself)"
		}
		if !a.Of.IsZero() && (i+1 == len(named) || named[i+1].Of != a.Of) { // once for all of one cluster
			word += fmt.Sprintf(" (of cluster %s, as the bucket tells)", a.Of)
		}
		words = append(words, word)
	}
	if more := len(silent) - maxNamed; more > 0 {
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
