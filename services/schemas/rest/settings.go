package rest

import (
	"cmp"
	"context"
	"strings"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema/registry"
)

var (
	levels = map[registry.Compatibility]string{
		registry.None:                                              "NONE",
		registry.Backward:                                          "BACKWARD",
		registry.Backward | registry.Transitive:                    "BACKWARD_TRANSITIVE",
		registry.Forward:                                           "FORWARD",
		registry.Forward | registry.Transitive:                     "FORWARD_TRANSITIVE",
		registry.Backward | registry.Forward:                       "FULL",
		registry.Backward | registry.Forward | registry.Transitive: "FULL_TRANSITIVE",
	}
	modes = map[registry.Mode]string{
		registry.ReadWrite: "READWRITE", registry.ReadOnly: "READONLY", registry.Import: "IMPORT",
	}
)

// parseSetting returns 0 for an unknown name.
func parseSetting[T comparable](names map[T]string, name string) (unknown T) {
	for value, own := range names {
		if strings.EqualFold(own, name) {
			return value
		}
	}
	return unknown
}

// findOwn returns the settings that the subject of the path does not inherit, or the registry's.
func (c *call) findOwn(t *registry.Table) registry.Settings {
	if c.subject == "" {
		return t.FindSettings("")
	}
	return t.FindSubject(c.subject).Settings
}

func (c *call) readSettings(ctx context.Context) (registry.Settings, error) {
	switch t, err := c.readSubject(ctx); {
	case err != nil:
		return registry.Settings{}, err
	case c.isSet("defaultToGlobal"):
		return t.FindSettings(c.subject), nil
	default:
		return c.findOwn(t), nil
	}
}

func (c *call) failInherited(code int) error {
	return fail(code, "subject %.200q inherits this setting: see it with defaultToGlobal=true", c.subject)
}

func (c *call) getConfig(ctx context.Context) (any, error) {
	s, err := c.readSettings(ctx)
	if err == nil && s.Compatibility == 0 {
		err = c.failInherited(codeNoCompatibility)
	}
	return map[string]string{"compatibilityLevel": levels[s.Compatibility]}, err
}

func (c *call) getMode(ctx context.Context) (any, error) {
	s, err := c.readSettings(ctx)
	if err == nil && s.Mode == 0 {
		err = c.failInherited(codeNoMode)
	}
	return map[string]string{"mode": modes[s.Mode]}, err
}

// configure applies a change, unless check refuses the table.
func (c *call) configure(ctx context.Context, change registry.Change, check func(*registry.Table) error) error {
	change.Subject, change.Owner = c.subject, c.owner()
	return c.change(ctx, func(t *registry.Table) (*registry.Table, error) {
		if err := check(t); err != nil {
			return nil, err
		}
		next, err := t.Configure(change)
		if err == nil && next.Defaults() == t.Defaults() && c.findOwn(next) == c.findOwn(t) {
			return t, nil
		}
		return next, err
	})
}

func (c *call) putConfig(ctx context.Context) (any, error) {
	var name, asRead string
	var normalize bool // schemas are always compared in their normal form
	if err := c.decodeBody(map[string]any{
		"compatibility": &name, "compatibilityLevel": &asRead, "normalize": &normalize,
	}); err != nil {
		return nil, err
	}
	if name = cmp.Or(name, asRead); name == "" && normalize {
		return map[string]bool{"normalize": true}, nil
	}
	level := parseSetting(levels, name)
	if level == 0 {
		return nil, fail(codeInvalidCompatibility, "compatibility is %.50q: want NONE, or BACKWARD, FORWARD or FULL "+
			"with or without _TRANSITIVE", name)
	}
	err := c.configure(ctx, registry.Change{Compatibility: &level}, func(*registry.Table) error { return nil })
	return map[string]string{"compatibility": levels[level]}, err
}

func (c *call) putMode(ctx context.Context) (any, error) {
	var name string
	if err := c.decodeBody(map[string]any{"mode": &name}); err != nil {
		return nil, err
	}
	mode := parseSetting(modes, name)
	if mode == 0 {
		return nil, fail(codeInvalidMode, "mode is %.50q: want READWRITE, READONLY or IMPORT", name)
	}
	if mode == registry.Import {
		if err := c.require(ctx, "", access.Admin); err != nil {
			return nil, err
		}
	}
	err := c.configure(ctx, registry.Change{Mode: &mode}, func(t *registry.Table) error {
		if mode != registry.Import || t.FindSettings(c.subject).Mode == mode || c.isSet("force") {
			return nil
		}
		for s := range t.Subjects() {
			if (c.subject == "" || c.subject == s.Name) && len(s.ListLive()) > 0 {
				return fail(codeNotPermitted, "subject %.200q has versions, and an import is not checked against "+
					"them: pass force=true to import anyway", s.Name)
			}
		}
		return nil
	})
	return map[string]string{"mode": modes[mode]}, err
}

// resetSetting makes a setting inherited, and returns the name that it had.
func (c *call) resetSetting(
	ctx context.Context, change registry.Change, nameOf func(registry.Settings) string,
) (name string, _ error) {
	err := c.configure(ctx, change, func(t *registry.Table) error {
		if name = cmp.Or(name, nameOf(c.findOwn(t))); name == "" { // a repeated plan can find it reset
			return c.failInherited(codeSubjectNotFound)
		}
		return nil
	})
	return name, err
}

func (c *call) deleteConfig(ctx context.Context) (any, error) {
	name, err := c.resetSetting(ctx, registry.Change{Compatibility: new(registry.Compatibility)},
		func(s registry.Settings) string { return levels[s.Compatibility] })
	return map[string]string{"compatibilityLevel": name}, err
}

func (c *call) deleteMode(ctx context.Context) (any, error) {
	name, err := c.resetSetting(ctx, registry.Change{Mode: new(registry.Mode)},
		func(s registry.Settings) string { return modes[s.Mode] })
	return map[string]string{"mode": name}, err
}
