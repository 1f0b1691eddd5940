"""The paper's table and figures, which both commands share."""
