FROM debian:bookworm-slim
ARG DEBIAN_FRONTEND=noninteractive
RUN apt-get update && apt-get install -y --no-install-recommends \
    gunicorn python3-flask python3-psycopg2 python3-redis && rm -rf /var/lib/apt/lists/*
WORKDIR /app
COPY . .
USER nobody
# The cluster's proxy must close an idle connection first. Otherwise it may send an order just as gunicorn closes the connection.
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "--threads", "8", "--keep-alive", "75", "--access-logfile", "-", "web:app"]
