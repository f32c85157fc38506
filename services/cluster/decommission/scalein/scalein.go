// Package scalein decides whether a broker decommissions itself because its StatefulSet has been
// scaled down (INV-Z7). It is a pure function.
//
// Kubernetes sends the same signal for a restart, an upgrade, an eviction and a scale-in, and a pod
// cannot refuse any of them. Only the StatefulSet's replica count tells them apart: it removes the
// pods whose ordinal is not below that count. All brokers that leave together see the same count,
// and rely only on the brokers below it, so they need no coordination.
package scalein

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// MinBrokers is the smallest cluster that a scale-in leaves. Fewer brokers tolerate no failure, and
// such a count usually means that the cluster is being shut down for a while.
const MinBrokers = 3

// Ordinal returns the number of a pod of a StatefulSet, or false if the pod is not one of them.
func Ordinal(statefulSet, pod string) (int, bool) {
	digits, hasPrefix := strings.CutPrefix(pod, statefulSet+"-")
	n, err := strconv.Atoi(digits)
	return n, hasPrefix && err == nil && n >= 0 && strconv.Itoa(n) == digits
}

// Member is a registered broker.
type Member struct {
	ID storage.BrokerID
	// Slot is the name of its pod, if it has one.
	Slot string
	// Active means that it has started, and is neither draining nor decommissioning.
	Active          bool
	Decommissioning bool
}

// Scale is what a broker knows without reading the metadata.
type Scale struct {
	StatefulSet string
	// Pod is this broker's.
	Pod string
	// Replicas is the count that the StatefulSet wants, or 0 if it was deleted. It is valid only if
	// Known is set.
	Replicas int
	Known    bool
	// Stopping means that the broker was asked to stop.
	Stopping bool
	// Began means that an earlier Begin has not been cancelled, even if the broker has restarted.
	Began bool
}

// removes reports whether the StatefulSet has no place for a pod.
func (s Scale) removes(pod string) bool {
	n, isMember := Ordinal(s.StatefulSet, pod)
	return s.Known && isMember && n >= s.Replicas
}

// Matters reports whether Decide could return more than None. Otherwise the metadata need not be
// read, so neither an ordinary restart nor a scale to zero depends on a quorum.
func (s Scale) Matters() bool {
	return s.Began || (s.Stopping && s.removes(s.Pod) && s.Replicas >= MinBrokers)
}

// Cluster is the result of a linearizable read.
type Cluster struct {
	Self    storage.BrokerID
	Members []Member
	// ReplicationFactor is the largest of all policies.
	ReplicationFactor int
}

// Action is what a broker does next.
type Action int

// The actions.
const (
	None   Action = iota // it stays a member
	Begin                // it records Began, and then decommissions itself
	Await                // it keeps serving, and decides again
	Cancel               // it ends the decommission that it began, if any, and then clears Began
)

// Decide returns the next action. For None and Cancel, it also says why a broker whose pod is
// removed remains a member. The cluster may be empty unless the scale Matters.
func Decide(s Scale, c Cluster) (_ Action, obstacle string) {
	if !s.Matters() {
		if s.Stopping && s.removes(s.Pod) {
			return None, findObstacle(s, c)
		}
		return None, ""
	}
	isDecommissioning := false
	for _, m := range c.Members {
		isDecommissioning = isDecommissioning || (m.ID == c.Self && m.Decommissioning)
	}
	isRemoved := s.removes(s.Pod)
	if isRemoved {
		obstacle = findObstacle(s, c)
	}
	mayLeave := isRemoved && obstacle == ""
	switch {
	case isDecommissioning && (mayLeave || !s.Known):
		// An unreadable scale is no reason to change course.
		return Await, ""
	case mayLeave && s.Stopping:
		return Begin, ""
	case s.Began:
		return Cancel, obstacle
	}
	// An operator's decommission is never cancelled.
	return None, obstacle
}

// findObstacle returns why too few brokers would remain, or "".
func findObstacle(s Scale, c Cluster) string {
	needed := max(MinBrokers, c.ReplicationFactor)
	if s.Replicas < needed {
		return fmt.Sprintf("the StatefulSet has %d replicas, and the cluster needs %d brokers", s.Replicas, needed)
	}
	// A broker and the predecessor that it is replacing share a slot, and count as one.
	slots, withoutSlot := map[string]bool{}, 0
	for _, m := range c.Members {
		switch {
		case !m.Active || s.removes(m.Slot):
		case m.Slot == "":
			withoutSlot++
		default:
			slots[m.Slot] = true
		}
	}
	if staying := len(slots) + withoutSlot; staying < needed {
		return fmt.Sprintf("%d active brokers would remain, and the cluster needs %d", staying, needed)
	}
	return ""
}
