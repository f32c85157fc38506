package root

import (
	"fmt"
	"maps"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// SlotAttribute is the reserved attribute that holds a broker's slot. Every feature level can store
// it, so a slot works as soon as all brokers run a version that knows it.
const SlotAttribute = "malachi/slot"

// WithSlot returns the attributes to register for a broker with a slot, which may be empty.
func WithSlot(attributes map[string]string, slot string) map[string]string {
	if slot == "" {
		return attributes
	}
	out := map[string]string{SlotAttribute: slot}
	maps.Copy(out, attributes)
	return out
}

// ValidateSlot checks the settings that WithSlot combines. Errors: storage.ErrInvalid.
func ValidateSlot(slot string, attributes map[string]string) error {
	var fault string
	switch _, reserved := attributes[SlotAttribute]; {
	case reserved:
		fault = "attributes: the name " + SlotAttribute + " is reserved: use the setting slot"
	case len(slot) > MaxAttribute || !utf8.ValidString(slot) ||
		strings.ContainsFunc(slot, func(r rune) bool { return r == ' ' || !strconv.IsPrint(r) }):
		fault = fmt.Sprintf("slot %.40q: want a name of at most %d bytes without spaces", slot, MaxAttribute)
	case slot != "" && len(attributes) >= MaxAttributes:
		fault = fmt.Sprintf("attributes: a broker with a slot can have at most %d", MaxAttributes-1)
	default:
		return nil
	}
	return fmt.Errorf("%s: %w", fault, storage.ErrInvalid)
}

// Slot returns the name of the broker's place in its deployment, or "".
func (b Broker) Slot() string { return b.Attributes[SlotAttribute] }

// SharesSlot reports whether other is a different broker with the same slot.
func (b Broker) SharesSlot(other Broker) bool {
	return b.ID != other.ID && b.Slot() != "" && b.Slot() == other.Slot()
}

// Succeeds reports whether next took over the slot of old: it is active in the same zone, and was
// admitted after old last started. Whether old still runs is not in the metadata.
func (s *State) Succeeds(next, old Broker) bool {
	zone := s.Policy.SpreadBy
	return next.SharesSlot(old) && next.State == BrokerActive && next.Attributes[zone] == old.Attributes[zone] &&
		next.AdmitTime > max(old.AdmitTime, old.RegisterTime)
}
