package discovery

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// Order is what a broker of no cluster was told to do. The zero value: join, and nothing else.
type Order struct {
	// List are the addresses of the brokers that are to found a cluster together, this one among them, sorted.
	List []string
	// Alone: this broker was told to found one by itself, by its configuration for as long as it runs, or by a command, which goes before its list.
	Alone bool
	// IgnoreUnreachable goes with a command: who can't be asked is taken to have no cluster.
	IgnoreUnreachable bool
	// Manual: the order is an operator's `cluster init`, not the configuration.
	Manual bool
}

func (o Order) wants() bool { return o.Alone || len(o.List) > 0 }

// Standing is how a broker stands to clusters at one instant.
type Standing struct {
	Broker storage.BrokerID
	// Address is where it says that it is called.
	Address string
	// Cluster is zero for none.
	Cluster storage.ClusterID
	Order   Order
	// Joining: a call that may make it a member is under way.
	Joining bool
	// BucketFault is why the last read of the bucket failed, or empty.
	BucketFault string
}

// Answer is what one asked address has answered in one round.
type Answer struct {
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

// AnswerOf is what a broker that stands so answers.
func AnswerOf(asked string, s Standing) Answer {
	a := Answer{Asked: asked, Reached: true, Broker: s.Broker, Address: s.Address, Cluster: s.Cluster, Joining: s.Joining}
	if s.Cluster.IsZero() {
		a.Wants = s.Order.wants()
		if !s.Order.Alone {
			a.List = s.Order.List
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
	// Again: nothing stands against founding. Look into the bucket now, if there is one, then ask all once more, whom it names too.
	Again
	// Found a cluster now.
	Found
	// Join the cluster of Verdict at one of the addresses of Verdict.
	Join
)

// Verdict is what a round comes to.
type Verdict struct {
	Do      Action
	Cluster storage.ClusterID
	At      []string
	// Why says what is waited for.
	Why string
	// Tell is the address of the broker that a person may tell to found, who knows that there is no cluster. Empty: that would be wrong now.
	Tell string
	// Silent: somebody does not answer, and the command has to say that they will never come.
	Silent bool
}

func wait(format string, args ...any) Verdict { return Verdict{Why: fmt.Sprintf(format, args...)} }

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
func Decide(self Standing, before, answers []Answer) Verdict {
	for _, recorded := range []bool{false, true} { // what a person has named goes before what a bucket holds
		if v, ok := meet(answers, recorded); ok {
			return v
		}
	}
	var v Verdict
	switch {
	case self.Order.Alone:
		v = decideAlone(self, answers)
	case len(self.Order.List) > 0:
		v = decideList(self, answers)
	default:
		return seek(self, answers)
	}
	if v.Do == Found && !confirmed(before, answers) {
		return Verdict{Do: Again}
	}
	if v.Do == Found && self.BucketFault != "" && !self.Order.Manual {
		v = wait("the bucket cannot be read, so it is unknown whether a cluster already uses it (%s)", self.BucketFault)
		v.Tell = self.Address
	}
	return v
}

// confirmed reports whether the same brokers have answered as in the round before.
func confirmed(before, answers []Answer) bool {
	if before == nil {
		return false
	}
	return !slices.ContainsFunc(answers, func(a Answer) bool {
		return !slices.ContainsFunc(before, func(b Answer) bool {
			return b.Asked == a.Asked && b.Broker == a.Broker
		})
	})
}

// meet joins a cluster that an answer tells of.
func meet(answers []Answer, recorded bool) (Verdict, bool) {
	v := Verdict{Do: Join}
	for _, a := range answers {
		if !a.Reached || a.Cluster.IsZero() || a.Of.IsZero() == recorded {
			continue
		}
		if !v.Cluster.IsZero() && v.Cluster != a.Cluster {
			return wait("%s belongs to cluster %s and %s to cluster %s: name brokers of one cluster in join", v.At[0], v.Cluster, a.Asked, a.Cluster), true
		}
		v.Cluster = a.Cluster
		v.At = append(v.At, a.Asked)
	}
	return v, len(v.At) > 0
}

// seek is what a broker without an order waits for.
func seek(self Standing, answers []Answer) Verdict {
	reached := 0
	for _, a := range answers {
		if a.Reached && a.Broker != self.Broker {
			reached++
		}
	}
	v := wait("%d of %d seeds answer, and none belongs to a cluster yet", reached, len(answers))
	if reached == 0 {
		v = wait("no seed answers (%d asked)", len(answers))
	}
	v.Tell = self.Address
	return v
}

func decideList(self Standing, answers []Answer) Verdict {
	list := self.Order.List
	owner := map[storage.BrokerID]string{}
	for _, address := range list {
		i := slices.IndexFunc(answers, func(a Answer) bool { return a.Asked == address })
		if i < 0 { // nobody asked it
			answers = append(slices.Clip(answers), Answer{Asked: address})
			continue
		}
		if !answers[i].Reached {
			continue // it stands in the way below
		}
		a := answers[i]
		switch other, twice := owner[a.Broker]; {
		case twice:
			return wait("%s and %s of the founding list are one broker, %s: a copied folder, or two names of one address", other, address, a.Broker)
		case address == self.Address && a.Broker != self.Broker:
			return wait("another broker, %s, answers at this one's address %s", a.Broker, address)
		case a.Joining:
			return wait("%s is about to join a cluster", address)
		case !slices.Equal(a.List, list):
			return wait("%s was started with another founding list: %s", address, listText(a.List))
		}
		owner[a.Broker] = address
	}
	if v, ok := obstacle(self, answers, func(a Answer) bool { return slices.Contains(list, a.Asked) || slices.Equal(a.List, list) }); ok {
		return v
	}
	if list[0] != self.Address {
		return wait("%s, the lowest of the founding list, has to found the cluster", list[0])
	}
	return Verdict{Do: Found}
}

// decideAlone is the rule for an order to one broker. If it has a list, too, the others on that never found by it, but for the lowest.
func decideAlone(self Standing, answers []Answer) Verdict {
	list := self.Order.List
	v, ok := obstacle(self, answers, func(a Answer) bool {
		return len(list) > 0 && slices.Equal(a.List, list) && a.Address != list[0]
	})
	if ok {
		return v
	}
	return Verdict{Do: Found}
}

// obstacle looks among the answers for a reason not to found. The orders of those that pass names are none.
func obstacle(self Standing, answers []Answer, pass func(Answer) bool) (Verdict, bool) {
	var silent []Answer
	for _, a := range answers {
		switch {
		case !a.Reached, a.Shared:
			silent = append(silent, a)
		case a.Broker == self.Broker:
		case a.Joining:
			return wait("%s is about to join a cluster", a.Asked), true
		case a.Wants && !pass(a):
			if len(a.List) > 0 && slices.Equal(a.List, self.Order.List) {
				return wait("%s, the lowest of the founding list, has to found the cluster: give it the command", a.Asked), true
			}
			return wait("%s has an order to found a cluster too: let one broker found it, or all together (bootstrap_expect and founders)", a.Asked), true
		}
	}
	if len(silent) == 0 || self.Order.IgnoreUnreachable {
		return Verdict{}, false
	}
	v := wait("no answer from %s, so it is not known whether there is a cluster to join", silentText(silent))
	v.Silent, v.Tell = true, self.Address
	if list := self.Order.List; slices.ContainsFunc(answers, func(a Answer) bool { return len(list) > 0 && a.Reached && a.Address == list[0] }) {
		v.Tell = list[0]
	}
	return v, true
}

// maxNamed bounds how many addresses a text names.
const maxNamed = 8

func silentText(silent []Answer) string {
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

func listText(list []string) string {
	if len(list) == 0 {
		return "none"
	}
	return strings.Join(list, ", ")
}
