package admin

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

var (
	acksNames      = map[string]root.Acks{"quorum": root.AcksQuorum, "all": root.AcksAll}
	placementNames = map[string]root.Placement{"soft": root.PlacementSoft, "hard": root.PlacementHard}
)

func nameOf[T comparable](names map[string]T, v *T) *string {
	for name, value := range names {
		if v != nil && value == *v {
			return &name
		}
	}
	return nil
}

func parseEnum[T comparable](field string, names map[string]T, v *string, faults []string) (*T, []string) {
	if v == nil {
		return nil, faults
	}
	value, ok := names[*v]
	if !ok {
		var all []string
		for name := range names {
			all = append(all, name)
		}
		slices.Sort(all)
		return nil, append(faults, fmt.Sprintf("%s %.40q: want %s", field, *v, strings.Join(all, " or ")))
	}
	return &value, faults
}

func convertInt[A, B int | int32](v *A) *B {
	if v == nil {
		return nil
	}
	n := B(*v)
	return &n
}

func parseDuration(field string, d *durationpb.Duration, faults []string) (*time.Duration, []string) {
	if d == nil {
		return nil, faults
	}
	if err := d.CheckValid(); err != nil {
		return nil, append(faults, field+": no valid duration")
	}
	out := d.AsDuration()
	return &out, faults
}

// emptyBoundText is the error text for a bound with neither field set.
const emptyBoundText = ": want max, or off as true"

func ageBound(field string, m *v1.MaxAge, faults []string) (*tiering.Limit[time.Duration], []string) {
	switch {
	case m == nil:
		return nil, faults
	case m.GetOff():
		return &tiering.Limit[time.Duration]{}, faults
	case m.GetMax() == nil:
		return nil, append(faults, field+emptyBoundText)
	}
	d, faults := parseDuration(field, m.GetMax(), faults)
	if d == nil {
		return nil, faults
	}
	l := tiering.Max(*d)
	return &l, faults
}

func byteBound(field string, m *v1.MaxBytes, faults []string) (*tiering.Limit[uint64], []string) {
	if m == nil {
		return nil, faults
	}
	if m.GetOff() {
		return &tiering.Limit[uint64]{}, faults
	}
	value, ok := m.GetBound().(*v1.MaxBytes_Max)
	if !ok {
		return nil, append(faults, field+emptyBoundText)
	}
	l := tiering.Max(value.Max)
	return &l, faults
}

func countBound(field string, m *v1.MaxCount, faults []string) (*tiering.Limit[uint64], []string) {
	if m == nil {
		return nil, faults
	}
	if m.GetOff() {
		return &tiering.Limit[uint64]{}, faults
	}
	value, ok := m.GetBound().(*v1.MaxCount_Max)
	if !ok {
		return nil, append(faults, field+emptyBoundText)
	}
	l := tiering.Max(value.Max)
	return &l, faults
}

func ageBoundOf(l *tiering.Limit[time.Duration]) *v1.MaxAge {
	switch {
	case l == nil:
		return nil
	case !l.On:
		return &v1.MaxAge{Bound: &v1.MaxAge_Off{Off: true}}
	}
	return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(l.Value)}}
}

func byteBoundOf(l *tiering.Limit[uint64]) *v1.MaxBytes {
	switch {
	case l == nil:
		return nil
	case !l.On:
		return &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}}
	}
	return &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: l.Value}}
}

func countBoundOf(l *tiering.Limit[uint64]) *v1.MaxCount {
	switch {
	case l == nil:
		return nil
	case !l.On:
		return &v1.MaxCount{Bound: &v1.MaxCount_Off{Off: true}}
	}
	return &v1.MaxCount{Bound: &v1.MaxCount_Max{Max: l.Value}}
}

func durationToProto(d *time.Duration) *durationpb.Duration {
	if d == nil {
		return nil
	}
	return durationpb.New(*d)
}

// parseSettings converts policy settings from the API, and returns all format errors.
func parseSettings(p *v1.PolicySettings) (s root.Settings, faults []string) {
	if p == nil {
		return s, nil
	}
	for f := range s.CopyFrom(p) {
		switch v := f.Setting.(type) {
		case **int:
			*v = convertInt[int32, int](*f.Proto.(**int32))
		case **time.Duration:
			*v, faults = parseDuration(f.Name, *f.Proto.(**durationpb.Duration), faults)
		case **root.Acks:
			*v, faults = parseEnum(f.Name, acksNames, *f.Proto.(**string), faults)
		case **root.Placement:
			*v, faults = parseEnum(f.Name, placementNames, *f.Proto.(**string), faults)
		case **tiering.Limit[time.Duration]:
			*v, faults = ageBound(f.Name, *f.Proto.(**v1.MaxAge), faults)
		case **tiering.Limit[uint64]:
			if count, ok := f.Proto.(**v1.MaxCount); ok {
				*v, faults = countBound(f.Name, *count, faults)
			} else {
				*v, faults = byteBound(f.Name, *f.Proto.(**v1.MaxBytes), faults)
			}
		}
	}
	// A bucket would refuse every upload, and the CLI would show the class like the keyword.
	if class := p.GetTieringStorageClass(); class == "own" || class == "inherit" {
		faults = append(faults, fmt.Sprintf("tiering_storage_class: %q is a keyword, not a storage class: "+
			`send "" for the bucket's class, or unset the setting to inherit it`, class))
	}
	if p.GetTieringBucket() != "" {
		t, err := bucketurl.Parse(p.GetTieringBucket())
		if err == nil && t.Dir != nil && !filepath.IsAbs(t.Dir.Path) {
			err = fmt.Errorf("dir:%s: want an absolute path to a directory that all brokers share", t.Dir.Path)
		}
		if err != nil {
			faults = append(faults, "tiering_bucket: "+err.Error())
		}
	}
	return s, faults
}

func settingsToProto(s root.Settings) *v1.PolicySettings {
	p := &v1.PolicySettings{}
	for f := range s.CopyTo(p) {
		switch v := f.Setting.(type) {
		case **int:
			*f.Proto.(**int32) = convertInt[int, int32](*v)
		case **time.Duration:
			*f.Proto.(**durationpb.Duration) = durationToProto(*v)
		case **root.Acks:
			*f.Proto.(**string) = nameOf(acksNames, *v)
		case **root.Placement:
			*f.Proto.(**string) = nameOf(placementNames, *v)
		case **tiering.Limit[time.Duration]:
			*f.Proto.(**v1.MaxAge) = ageBoundOf(*v)
		case **tiering.Limit[uint64]:
			if count, ok := f.Proto.(**v1.MaxCount); ok {
				*count = countBoundOf(*v)
			} else {
				*f.Proto.(**v1.MaxBytes) = byteBoundOf(*v)
			}
		}
	}
	return p
}
