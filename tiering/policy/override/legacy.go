package override

import (
	"fmt"
)

// Some defaults and settings came after topics existed, and applying them to those topics could
// have stopped their clients or deleted records. The flags of a Set record which ones apply. This
// file lists what a topic lacks, and catches up on request.

// Legacy is a way in which a topic differs from a new one with the same settings.
type Legacy struct {
	// Setting is the name of the setting that it concerns.
	Setting string
	// Current and Upgraded complete the sentence "The topic …".
	Current, Upgraded string
	// Risk says which clients the upgrade can stop, or is empty.
	Risk string

	end func(*Set)
}

// ListLegacy returns the differences of a topic with some partitions from a new one.
func (s Set) ListLegacy(partitions int) (out []Legacy) {
	for _, l := range []*Legacy{
		s.findLegacySize(partitions), s.findLegacyCodecs(partitions), s.findLegacyTombstones(),
		s.findLegacyBytes(partitions),
	} {
		if l != nil {
			out = append(out, *l)
		}
	}
	return out
}

// Upgrade returns s without the differences that ListLegacy finds.
func (s Set) Upgrade(partitions int) Set {
	for _, l := range s.ListLegacy(partitions) {
		l.end(&s)
	}
	// Beside an own compression this makes no difference yet, but would after its removal.
	s.KafkaCodecs = s.KafkaCodecs || partitions > 0
	return s
}

// AfterConversion returns s with the defaults of a topic that is created with partitions, apart
// from those that could stop its clients. Only a topic that was partitioned before can have Kafka
// consumers, which may lack codecs.
func (s Set) AfterConversion(wasPartitioned bool) Set {
	s.KafkaSizes = !s.HasDormantSize() // which would refuse the batches of running producers
	s.KafkaCodecs = s.KafkaCodecs || !wasPartitioned
	return s
}

func (s Set) findLegacySize(partitions int) *Legacy {
	l := &Legacy{Setting: NameMessageBytes, end: func(s *Set) { s.KafkaSizes = true }}
	declared := s.Declared.Find(NameMessageBytes)
	bytes, hasUnit := ResolveSizeUnit(declared)
	switch {
	case hasUnit:
		l.end = func(s *Set) {
			// The text can only be too long if the settings are at their limit, and then stays.
			s.Declared, _ = s.Declared.with(NameMessageBytes, bytes)
			s.KafkaSizes = true
		}
	case s.HasDormantSize():
	case partitions > 0 && !s.KafkaSizes:
		l.Current = "limits each Kafka record as it limits a native one"
		l.Upgraded = "accepts any Kafka batch that Kafka accepts by default"
		return l
	default:
		return nil
	}
	l.Current, l.Upgraded = "ignores the value "+declared, "applies it"
	l.Risk = "batches above " + declared + " would be refused"
	return l
}

func (s Set) findLegacyCodecs(partitions int) *Legacy {
	l := &Legacy{
		Setting: NameCompression,
		Risk:    "a Kafka consumer would stop at a batch whose codec it lacks",
		end:     func(s *Set) { s.OwnCompression = s.hasCompression() },
	}
	switch declared := s.Declared.Find(NameCompression); {
	case s.OwnCompression || declared == "uncompressed":
		return nil
	case s.hasCompression():
		l.Current = "applies the value " + declared + " only to consumers that are known to have the codec"
		l.Upgraded = "applies it to all consumers"
	case partitions > 0 && !s.KafkaCodecs:
		l.Current = "sends Java consumers only gzip and LZ4, and librdkafka only LZ4"
		l.Upgraded = "sends them the producer's codec"
	default:
		return nil
	}
	return l
}

func (s Set) findLegacyTombstones() *Legacy {
	if !s.HasDormantTombstones() {
		return nil
	}
	return &Legacy{
		Setting:  NameTombstones,
		Current:  "ignores the value " + s.Declared.Find(NameTombstones),
		Upgraded: "applies it",
		end:      func(s *Set) { s.OwnTombstones = true },
	}
}

func (s Set) findLegacyBytes(partitions int) *Legacy {
	if int(s.FormerPartitions) <= max(partitions, 1) || s.Bytes.Value < 0 {
		return nil
	}
	return &Legacy{
		Setting:  NameBytes,
		Current:  fmt.Sprintf("multiplies the value by its former %d partitions", s.FormerPartitions),
		Upgraded: fmt.Sprintf("multiplies it by %d", max(partitions, 1)),
		end:      func(s *Set) { s.FormerPartitions = 0 },
	}
}
