package schemaclient

import (
	"context"
	"net/http"
)

// The modes.
const (
	ReadWrite = "READWRITE"
	ReadOnly  = "READONLY"
	Import    = "IMPORT"
)

type settings struct {
	// A request and a response have different names for the level.
	Compatibility string `json:"compatibility,omitempty"`
	Level         string `json:"compatibilityLevel,omitempty"`
	Mode          string `json:"mode,omitempty"`
}

func settingPath(root, subject string) string {
	if subject == "" {
		return root
	}
	return root + "/" + escape(subject)
}

func (c *Client) getSettings(ctx context.Context, root, subject string, inherited bool) (settings, error) {
	s, err := call[settings](
		ctx,
		c,
		http.MethodGet,
		settingPath(root, subject)+option("defaultToGlobal", inherited),
		nil,
	)
	if !inherited && HasCode(err, SubjectNotFound, CompatibilityNotSet, ModeNotSet) { // older registries use the first
		err = nil
	}
	return s, err
}

func (c *Client) deleteSetting(ctx context.Context, root, subject string) error {
	_, err := call[any](ctx, c, http.MethodDelete, settingPath(root, subject), nil)
	if HasCode(err, SubjectNotFound, CompatibilityNotSet, ModeNotSet) {
		return nil
	}
	return err
}

// GetCompatibility returns the level of a subject, or of the registry for "". For a subject without
// its own, it returns that of the registry if inherited is set, and otherwise "".
func (c *Client) GetCompatibility(ctx context.Context, subject string, inherited bool) (string, error) {
	s, err := c.getSettings(ctx, "/config", subject, inherited)
	return s.Level, err
}

// GetConfig returns all settings that a subject has itself, or those of the registry for "".
func (c *Client) GetConfig(ctx context.Context, subject string) (map[string]any, error) {
	all, err := call[map[string]any](ctx, c, http.MethodGet, settingPath("/config", subject), nil)
	if HasCode(err, SubjectNotFound, CompatibilityNotSet) {
		err = nil
	}
	return all, err
}

// SetCompatibility sets the level of a subject, or of the registry for "". The level "" removes the
// setting, if there is one.
func (c *Client) SetCompatibility(ctx context.Context, subject, level string) error {
	if level == "" {
		return c.deleteSetting(ctx, "/config", subject)
	}
	_, err := call[any](ctx, c, http.MethodPut, settingPath("/config", subject), settings{Compatibility: level})
	return err
}

// GetMode is like GetCompatibility.
func (c *Client) GetMode(ctx context.Context, subject string, inherited bool) (string, error) {
	s, err := c.getSettings(ctx, "/mode", subject, inherited)
	return s.Mode, err
}

// SetMode is like SetCompatibility. The mode Import needs force if there are versions already.
func (c *Client) SetMode(ctx context.Context, subject, mode string, force bool) error {
	if mode == "" {
		return c.deleteSetting(ctx, "/mode", subject)
	}
	_, err := call[any](
		ctx,
		c,
		http.MethodPut,
		settingPath("/mode", subject)+option("force", force),
		settings{Mode: mode},
	)
	return err
}
