package model

import "slices"

// Subject is the exact state of a subject whose schemas are all compatible.
type Subject struct {
	Name     string
	ReadOnly bool
	Versions []*Version
}

// Version is a version of a Subject.
type Version struct {
	Number  int32
	Text    string
	Deleted bool

	purged    bool
	referrers []*Version
}

// Register returns the version that has a text afterwards, or nil if the registration is refused.
// The schema refers to another version, unless that is nil.
func (s *Subject) Register(text string, referred *Version) *Version {
	next := &Version{Number: 1, Text: text}
	for _, v := range s.Versions {
		if v.Text == text && !v.Deleted {
			return v
		}
		next.Number = v.Number + 1
	}
	if s.ReadOnly || (referred != nil && referred.Deleted) {
		return nil
	}
	if referred != nil {
		referred.referrers = append(referred.referrers, next)
	}
	s.Versions = append(s.Versions, next)
	return next
}

// Delete deletes one version, or all for the number 0. A refused deletion changes nothing.
func (s *Subject) Delete(number int32, permanently bool) {
	named := slices.DeleteFunc(slices.Clone(s.Versions), func(v *Version) bool {
		return number != 0 && v.Number != number
	})
	// A soft-deleted schema still has to decode, so it needs the text of its references.
	needsIt := func(referrer *Version) bool { return !referrer.Deleted || (permanently && !referrer.purged) }
	for _, v := range named {
		if s.ReadOnly || (permanently && !v.Deleted) || slices.ContainsFunc(v.referrers, needsIt) {
			return
		}
	}
	for _, v := range named {
		v.Deleted, v.purged = true, permanently
	}
	s.Versions = slices.DeleteFunc(s.Versions, func(v *Version) bool { return v.purged })
}
